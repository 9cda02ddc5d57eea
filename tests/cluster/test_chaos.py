"""A PyTorch job goes on, with right sums, while connections are reset and NICs fail, as long as any path is left."""

from __future__ import annotations

import os
import random
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from process.agents import kill_agents

from theseus_py.testbed import Testbed

HOSTS = 3
WAIT_LIMIT = 90.0  # bounds a wait for something that must come; nothing is measured
RANK = """
import os, sys
import torch, torch.distributed as dist
import theseus_py

dist.init_process_group("theseus")
rank, ranks = dist.get_rank(), dist.get_world_size()
pair = dist.new_group([1, ranks - 1])
turn = 0
while True:
    base = torch.arange([1, 1000, 100_000][turn % 3]) % 251 + turn
    data = torch.cat([base + rank, torch.tensor([int(rank == 0 and os.path.exists(sys.argv[1]))])])
    dist.all_reduce(data)
    assert torch.equal(data[:-1], base * ranks + ranks * (ranks - 1) // 2), "wrong sums"
    if rank in (1, ranks - 1):
        copy = base + rank
        dist.broadcast(copy, 1, group=pair)
        assert torch.equal(copy, base + 1), "wrong copy"
    if rank == 0:
        dist.send(base, 1)
    if rank == 1:
        dist.recv(copy, 0)
        assert torch.equal(copy, base), "wrong message"
    if data[-1]:
        break
    turn += 1
    if rank == 0:
        print("turn", flush=True)
dist.destroy_process_group()
"""


def reset(bed: Testbed, host: int, which: str) -> None:
    with open(os.devnull, "w") as quiet:
        assert bed.start(host, ["ss", "-K", "-t", which], stdout=quiet.fileno()).wait(WAIT_LIMIT) == 0


class Chaos:
    """One job on a testbed, and the faults that can hit it. One rail always comes back."""

    def __init__(self, bed: Testbed, draw: random.Random, folder: Path) -> None:
        self.bed, self.draw, self.stop = bed, draw, folder / "stop"
        self.name = f"chaos-{os.getpid()}-{folder.name}"
        self.lines: list[str] = []
        self.turns = 0
        self.kept = draw.randrange(bed.shape.nics)
        settings = {"THESEUS_JOB_ID": self.name, "THESEUS_STATE_DIR": str(folder / "state")}
        settings["THESEUS_DETERMINISTIC"] = draw.choice("01")
        settings["NCCL_SOCKET_IFNAME"] = draw.choice(["=mgmt0", "eth"])
        self.job = bed.launch([sys.executable, "-c", RANK, str(self.stop)], environment=settings, on_line=self._hear)

    def _hear(self, rank: int, line: str) -> None:
        if line == "turn":
            self.turns += 1
        else:
            self.lines.append(f"{rank}: {line}")

    def goes_on(self, after: str) -> None:
        self.job.pump(0)  # turns from before the fault do not count
        wanted, deadline = self.turns + 30, time.monotonic() + WAIT_LIMIT
        while self.turns < wanted:
            self.job.pump(0.1)
            assert len(self.job.running()) == HOSTS, f"a rank ended after {after}: {self.lines}"
            assert time.monotonic() < deadline, f"the job hangs after {after}: {self.lines}"

    def reset_connections(self) -> None:
        """Reset every TCP connection of a host, except those to PyTorch's store, whose port is a fixed one."""
        reset(self.bed, self.draw.randrange(HOSTS), "( sport ge :32768 and dport ge :32768 )")

    def change_a_nic(self) -> None:
        others = [nic for nic in range(self.bed.shape.nics) if nic != self.kept]
        nic = self.draw.choice(others or [self.kept])
        fraction = self.draw.choice([0, 0, 0.1, 1] if others else [0.3, 1])
        self.bed.cap(self.draw.randrange(HOSTS), nic, fraction, self.draw.choice(["both", "in", "out"]))

    def cut_a_host_off_briefly(self) -> None:
        host = self.draw.randrange(HOSTS)
        for nic in range(self.bed.shape.nics):
            self.bed.cap(host, nic, 0)
        time.sleep(self.draw.uniform(0.1, 4))
        self.bed.cap(host, self.kept, 1)

    def kill_the_agents(self) -> None:
        kill_agents(self.name)


@pytest.fixture(autouse=True, scope="module")
def _can_reset_connections() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        if shutil.which("ss"):
            subprocess.run(
                ["ss", "-K", "-t", f"src 127.0.0.1:{client.getsockname()[1]}"], capture_output=True, check=False
            )
        if client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0:
            pytest.skip("ss -K resets no connection here: install iproute2, on a kernel with CONFIG_INET_DIAG_DESTROY")


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(60))
def test_a_job_lives_while_a_path_does(seed: int, tmp_path: Path) -> None:
    draw = random.Random(seed)
    with Testbed(hosts=HOSTS, nics=[1, 4, 2][seed % 3], rate=200e6) as bed:
        chaos = Chaos(bed, draw, tmp_path)
        kinds: list[Callable[[], None]] = [chaos.reset_connections, chaos.change_a_nic, chaos.cut_a_host_off_briefly]
        faults = kinds + draw.choices([*kinds, chaos.kill_the_agents], k=2)
        draw.shuffle(faults)
        try:
            chaos.goes_on("its start")
            for count, fault in enumerate(faults, 1):
                fault()
                chaos.goes_on(", ".join(each.__name__ for each in faults[:count]))
            chaos.stop.touch()
            chaos.job.wait(WAIT_LIMIT)
        finally:
            chaos.job.kill()
            kill_agents(chaos.name)


LEAVING = """
import os, sys, time
import torch, torch.distributed as dist
import theseus_py

dist.init_process_group("theseus")
rank, (go, call, ending) = dist.get_rank(), sys.argv[1:]
for value in (1, 2):
    data = torch.full([100], value if rank == 0 else 0)
    if call == "broadcast":
        dist.broadcast(data, 0)
    else:
        dist.send(data, 1) if rank == 0 else dist.recv(data, 0)
    assert (data == value).all()
    print("done", value, flush=True)
    while rank == 0 and not os.path.exists(go):
        time.sleep(0.01)
if ending == "destroy":
    dist.destroy_process_group()
"""


@pytest.mark.parametrize(("call", "ending"), [("send", "destroy"), ("broadcast", "exit")])
def test_a_rank_that_leaves_in_an_outage_delivers_its_last_message(call: str, ending: str, tmp_path: Path) -> None:
    said: list[tuple[int, str]] = []
    with Testbed(hosts=2, nics=1, rate=200e6) as bed:
        command = [sys.executable, "-c", LEAVING, str(tmp_path / "go"), call, ending]
        job = bed.launch(command, environment={"THESEUS_AGENT": "off"}, on_line=lambda *line: said.append(line))

        def hear(rank: int, line: str) -> None:
            deadline = time.monotonic() + WAIT_LIMIT
            while (rank, line) not in said:
                assert time.monotonic() < deadline, said
                job.pump(0.1)

        hear(1, "done 1")
        bed.cap(0, 0, 0)
        (tmp_path / "go").touch()
        hear(0, "done 2")
        time.sleep(1)  # in which a rank that does not wait closes its connections
        reset(bed, 0, f"src {bed.shape.address(0, 0)}")
        bed.cap(0, 0, 1)
        job.wait(WAIT_LIMIT)
    assert (1, "done 2") in said
