"""A PyTorch job goes on, with right results and right blame, under drawn faults (chaos.py).

THESEUS_TEST_SEEDS=FIRST-LAST runs other seeds than the first 60. A seed fixes the faults, but not the job's timing.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from pathlib import Path

import pytest
from cluster.chaos import WAIT_LIMIT, Chaos
from cluster.chaos_plan import draw_plan, seeds

from theseus_py import AGENT_COMMAND
from theseus_py.testbed import Testbed


class Bed(Testbed):
    def address(self, host: int, nic: int) -> str:
        return self.shape.address(host, nic)

    def silence(self, host: int, is_one_way: bool) -> None:
        """A NIC at 0 still passes 1 KB a second. A job can go on over that for minutes, and rightly does not fail."""
        own = ", ".join(self.address(host, nic) for nic in range(self.shape.nics))
        for each in [host] if is_one_way else range(self.shape.hosts):
            self.drop(each, 'iifname "eth*"' if each == host else f"ip saddr {{ {own} }}")

    def drop(self, host: int, packets: str) -> None:
        chain = f"chain input {{ type filter hook input priority 0; {packets} drop; }}"
        assert self.start(host, ["nft", f"table inet silence {{ {chain}; }}"]).wait(WAIT_LIMIT) == 0

    def reset(self, host: int, which: str) -> None:
        with open(os.devnull, "w") as quiet:
            assert self.start(host, ["ss", "-K", "-t", which], stdout=quiet.fileno()).wait(WAIT_LIMIT) == 0


TRY_A_RESET = """
import socket, subprocess, sys
with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
    subprocess.run(f"ss -K -t src 127.0.0.1:{client.getsockname()[1]}", shell=True, capture_output=True)
    sys.exit(client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0)
"""


@pytest.fixture(autouse=True, scope="module")
def _can_reset_connections() -> None:
    """Tries it on a testbed too, where `ss` cannot reach the machine's own connections."""
    with Testbed(hosts=2, nics=1) as bed:
        if bed.start(0, [sys.executable, "-c", TRY_A_RESET]).wait(WAIT_LIMIT) != 0:
            pytest.skip("ss -K resets no connection here: install iproute2, on a kernel with CONFIG_INET_DIAG_DESTROY")


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", seeds(os.environ.get("THESEUS_TEST_SEEDS", "1-60")))
def test_a_job_lives_while_a_path_does(seed: int, tmp_path: Path) -> None:
    plan = draw_plan(seed)
    if plan.cut_host is not None and shutil.which("nft") is None:
        pytest.skip("nft is missing: run make test-services")
    with Bed(hosts=plan.hosts, nics=plan.nics, rate=100e6) as bed:
        Chaos(bed, plan, tmp_path, elements=plan.nics << 17).run()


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
    with Bed(hosts=2, nics=1, rate=200e6) as bed:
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
        bed.reset(0, f"src {bed.address(0, 0)}")
        bed.cap(0, 0, 1)
        job.wait(WAIT_LIMIT)
    assert (1, "done 2") in said


RARE_CALLS = """
import os, sys, time
import numpy as np
import theseus_py

with theseus_py.Communicator.from_env() as communicator:
    for _ in range(5):  # so rare that each waits for an agreement of its own
        time.sleep(0.2)
        communicator.all_reduce(np.ones(1))
    print("ready", flush=True)
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.01)
    communicator.all_reduce(np.ones(1))
"""


@pytest.mark.slow
def test_a_wait_for_an_agreement_ends_when_only_the_control_network_is_left(tmp_path: Path) -> None:
    said: list[str] = []
    settings = {"THESEUS_AGENT": AGENT_COMMAND, "THESEUS_STATE_DIR": str(tmp_path / "state")}
    settings |= {"THESEUS_HEARTBEAT_TIMEOUT": "3", "NCCL_SOCKET_IFNAME": "=mgmt0"}
    with Bed(hosts=2, nics=1) as bed:
        command = [sys.executable, "-c", RARE_CALLS, str(tmp_path / "go")]
        job = bed.launch(command, environment=settings, on_line=lambda _, line: said.append(line))
        deadline = time.monotonic() + WAIT_LIMIT
        while job.running():
            assert time.monotonic() < deadline, said
            job.pump(0.1)
            if said.count("ready") == 2 and not (tmp_path / "go").exists():
                # A cap would let these few bytes through.
                assert bed.start(0, ["ip", "link", "set", "eth0", "down"]).wait(WAIT_LIMIT) == 0
                (tmp_path / "go").touch()
        job.pump(0)
    assert sum("has had no path" in line and "(THESEUS_HEARTBEAT_TIMEOUT); tried" in line for line in said) == 2, said


ELSEWHERE = """
import os, sys, time
import torch, torch.distributed as dist
import theseus_py

dist.init_process_group("theseus")
dist.broadcast(torch.ones(1), 1)
print("ready", flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
try:
    dist.broadcast(torch.ones(1), 1)
    dist.new_group([0, 1])
except RuntimeError as error:
    print("error", *str(error).split(), flush=True)
"""


@pytest.mark.slow
def test_a_lost_message_fails_its_group_while_its_sender_waits_elsewhere(tmp_path: Path) -> None:
    """Heartbeats pass, and rank 1 makes no further call on the group."""
    said: list[str] = []
    settings = {"THESEUS_AGENT": "off", "THESEUS_HEARTBEAT_TIMEOUT": "3", "NCCL_SOCKET_IFNAME": "=mgmt0"}
    with Bed(hosts=2, nics=1) as bed:
        command = [sys.executable, "-c", ELSEWHERE, str(tmp_path / "go")]
        job = bed.launch(command, environment=settings, on_line=lambda _, line: said.append(line))
        while said.count("ready") < 2 and job.running():
            job.pump(0.1)
        assert bed.start(0, ["ip", "link", "set", "eth0", "down"]).wait(WAIT_LIMIT) == 0
        (tmp_path / "go").touch()
        job.wait(WAIT_LIMIT)
    errors = [line for line in said if line.startswith("error")]
    assert ["rank 1 has had no path to rank 0" in line for line in errors] == [True] * 2, said


RING = """
import time
import numpy as np
import theseus_py

try:
    with theseus_py.Communicator.from_env() as communicator:
        rank, data = communicator.rank, np.ones(1)
        communicator.send(data, (rank + 1) % 3)
        communicator.recv(data, (rank - 1) % 3)
        print("ready", flush=True)
        communicator.recv(data, (rank - 1) % 3)
except RuntimeError as error:
    print("error", error, flush=True)
time.sleep(120)
"""


@pytest.mark.skipif(shutil.which("nft") is None, reason="nft is missing: run make test-services")
def test_a_rank_that_loses_rank_0_first_tells_its_peer_why_it_closes() -> None:
    said: list[tuple[int, str]] = []
    settings = {"THESEUS_AGENT": "off", "THESEUS_HEARTBEAT_TIMEOUT": "5", "NCCL_SOCKET_IFNAME": "eth"}
    with Bed(hosts=3, nics=1) as bed:
        job = bed.launch([sys.executable, "-c", RING], environment=settings, on_line=lambda *line: said.append(line))
        while sum(line == "ready" for _, line in said) < 3 and job.running():
            job.pump(0.1)
        bed.drop(0, f"ip saddr {bed.address(1, 0)}")
        bed.drop(1, f"ip saddr {bed.address(0, 0)}")
        time.sleep(3.5)  # rank 2 will still be waiting for rank 0 when rank 1 gives up
        bed.silence(0, is_one_way=False)
        while not (errors := [line for rank, line in said if rank == 2 and line.startswith("error")]):
            assert job.running(), said
            job.pump(0.1)
        job.kill()
    assert "rank 0" in errors[0] and "THESEUS_HEARTBEAT_TIMEOUT" in errors[0], said
