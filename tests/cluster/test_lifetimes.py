"""Jobs that outlive their groups and partners, last messages, and paths that drop large packets."""

import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
from cluster.test_chaos import Bed
from cluster.test_finetune import save_tiny_model
from cluster.watch import processes_in

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "11_trainer_and_server"
WAIT_LIMIT = 120
needs_nft = pytest.mark.skipif(shutil.which("nft") is None, reason="nft is missing: run make test-services")


class Jobs:
    def __init__(self, bed):
        self.bed, self.all, self.said = bed, [], []

    def start(self, *arguments, hosts=None, **settings):
        job = self.bed.launch(
            [sys.executable, *map(str, arguments)],
            hosts=hosts,
            environment=settings,
            on_line=lambda _, line: self.said.append(line),
        )
        self.all.append(job)
        return job

    def wait_for(self, text, count=1):
        self.wait_until(text, lambda: sum(text in line for line in self.said) >= count)

    def wait_until(self, what, condition):
        deadline, was_running = time.monotonic() + WAIT_LIMIT, True
        while not condition():
            assert time.monotonic() < deadline and was_running, "\n".join([what, *self.said])
            was_running = any(job.running() for job in self.all)  # its last lines are read once more
            for job in self.all:
                job.pump(0.05)


LAST_MESSAGE = """
import os, sys, time, numpy as np, theseus_py
with theseus_py.Communicator.from_env() as world:
    for value in (1, 7):
        data = np.full(256, value * (world.rank == 0))
        world.send(data, 1) if world.rank == 0 else world.recv(data, 0)
        print("has", data[-1])
        while not os.path.exists(sys.argv[1]):
            time.sleep(0.05)
"""


@needs_nft
def test_the_last_message_fails_over_when_its_own_host_drops_it(tmp_path):
    with Bed(hosts=2, nics=2) as bed:
        jobs = Jobs(bed)
        jobs.start("-c", LAST_MESSAGE, tmp_path / "go")
        jobs.wait_for("has 1", 2)
        chain = "chain out { type filter hook egress device eth0 priority 0; policy drop; }"
        assert bed.start(0, ["nft", f"table netdev dead {{ {chain}; }}"]).wait(WAIT_LIMIT) == 0
        (tmp_path / "go").touch()
        jobs.wait_for("has 7", 2)


SUMS = """
import numpy as np, theseus_py
for _ in range(2):
    with theseus_py.Communicator.from_env() as world:
        data = np.ones(1 << 18)
        world.all_reduce(data)
        assert (data == world.ranks).all()
"""


@needs_nft
@pytest.mark.sample(2)
@pytest.mark.parametrize(("nics", "dropping"), [(1, "eth0"), (2, "eth0"), (2, "eth*")])
def test_a_job_gets_through_a_path_that_drops_large_packets(nics, dropping):
    with Bed(hosts=3, nics=nics) as bed:
        for host in range(3):
            for nic in range(nics):  # or the filter would see several segments as one packet
                assert bed.start(host, ["ip", "link", "set", f"eth{nic}", "gso_max_segs", "1"]).wait(WAIT_LIMIT) == 0
            bed.drop(host, f'iifname "{dropping}" meta length > 1400')
        jobs = Jobs(bed)
        jobs.start("-c", SUMS, NCCL_SOCKET_IFNAME="eth0").wait(WAIT_LIMIT)
    if (nics, dropping) != (2, "eth0"):
        assert any("packets of 1280, the likely MTU" in line for line in jobs.said), jobs.said


SMALL_THEN_LARGE = """
import numpy as np, theseus_py
with theseus_py.Communicator.from_env() as world:
    for count in [8] * 200 + [1 << 18]:
        world.all_reduce(np.ones(count))
"""


@needs_nft
def test_a_connection_that_is_kept_names_the_mtu_after_many_small_messages():
    with Bed(hosts=2, nics=1) as bed:
        for host in range(2):
            assert bed.start(host, ["ip", "link", "set", "eth0", "gso_max_segs", "1"]).wait(WAIT_LIMIT) == 0
            bed.drop(host, 'iifname "eth0" meta length > 1400')
        jobs = Jobs(bed)
        jobs.start("-c", SMALL_THEN_LARGE, NCCL_SOCKET_IFNAME="eth0", THESEUS_FAILOVER="0")
        jobs.wait_for("its likely MTU is below")


WORKER = """
import itertools, os, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
for step in itertools.count():
    data = torch.ones(1 << 19)
    dist.all_reduce(data)
    assert data.eq(dist.get_world_size()).all()
    if step == 25 and dist.get_rank() == 0:
        print("training on", dist.get_world_size(), flush=True)
    if dist.get_rank() == 1 and os.path.exists(sys.argv[1]):
        os.unlink(sys.argv[1])
        os.abort()
"""


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@pytest.mark.parametrize("is_abrupt", [False, True])
def test_a_job_heals_after_torchrun_has_restarted_grown_and_shrunk_it(tmp_path, monkeypatch, is_abrupt):
    monkeypatch.delenv("THESEUS_AGENT")
    (tmp_path / "worker.py").write_text(WORKER)
    with Bed(hosts=3, nics=2, rate="50mbit") as bed:
        jobs, address = Jobs(bed), bed.shape.management_address

        def torchrun(host):
            place = f"--rdzv-endpoint={address(0)}:29400", f"--local-addr={address(host)}"
            pace = f"--rdzv-conf=is_host={int(host == 0)},last_call_timeout=3"
            elastic = "--nnodes=2:3", "--max-restarts=9", "--rdzv-backend=c10d", "--rdzv-id=1", *place, pace
            settings = {"THESEUS_REPLACE_GLOO": "1", "THESEUS_RECORD_DIR": str(tmp_path)}
            # Otherwise torchrun itself never admits a new node, whatever its workers use.
            settings["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
            return jobs.start(
                "-m",
                "torch.distributed.run",
                *elastic,
                tmp_path / "worker.py",
                tmp_path / "crash",
                hosts=[host],
                **settings,
            )

        torchrun(0), torchrun(1)
        jobs.wait_for("training on 2")
        (tmp_path / "crash").touch()
        jobs.wait_for("training on 2", 2)
        third = torchrun(2)
        jobs.wait_for("training on 3")
        if is_abrupt:
            for pid in processes_in(os.readlink(f"/proc/{third.processes[0].pid}/ns/net")):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        else:
            third.processes[0].send_signal(signal.SIGTERM)
        jobs.wait_for("training on 2", 3)
        bed.cap(1, 1, 0.1)
        jobs.wait_for("healed: ")
        # Failover alone may heal, so plans must also have reached the ranks.
        jobs.wait_until("a plan", lambda: '"schedule":"heal.' in "".join(map(Path.read_text, tmp_path.glob("*.jsonl"))))


def test_the_scripts_of_the_example_have_no_word_about_us():
    assert not any(
        "theseus" in (EXAMPLE / f"{name}.py").read_text().lower() for name in ("shared", "trainer", "server")
    )


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_a_trainer_heals_after_its_server_has_died_returned_and_left(tmp_path, monkeypatch):
    monkeypatch.delenv("THESEUS_AGENT")
    save_tiny_model(tmp_path / "model")
    options = ["--model", tmp_path / "model", "--output", tmp_path, "--rate", "50mbit"]
    done = subprocess.run(
        [sys.executable, EXAMPLE / "run_both.py", *options], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "job 'trainer' shares a communicator with job 'server'" in done.stdout
    assert "Connection closed by peer" in done.stdout
