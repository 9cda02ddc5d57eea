"""LEVELLER on virtual clusters: marks that packets carry, and controller and agents around real jobs."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from cluster.marking import lacking
from process.processes import WAIT_LIMIT

from benchmarks.leveller.deployment import Deployment
from benchmarks.leveller.leveller_mixes import Drawn, TrainingJob
from benchmarks.rigs.endless_job import EndlessJob, Launch
from theseus_py.agent.metrics import families_of
from theseus_py.testbed import Testbed
from theseus_py.testbed.bed import HostProcess

ROOT = Path(__file__).resolve().parents[2]
VERBS = ROOT / "build" / "tests" / "verbs" / "libibverbs.so.1"
SECRET = "a secret of the cluster"


@pytest.fixture(autouse=True, scope="module")
def _can_mark() -> None:
    if (reason := lacking("nft")) is not None:
        pytest.skip(f"{reason}: run as root, on a kernel with nf_tables")


# A job of one process that talks to another host and logs iterations; the other end says which TOS it sees.
_SENDER = """
import socket, sys, time
connection = socket.create_connection((sys.argv[1], 9000))
step = 0
while True:
    connection.sendall(bytes(20000))
    time.sleep(float(sys.argv[2]))
    print(f"iter {step}: loss 1.0, time 1.00ms, mfu 1.00%", flush=True)
    step += 1
"""
_RECEIVER = """
import socket, struct, sys, threading
packets = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x0800))
listener = socket.create_server(("", 9000))
def take():
    while True:
        connection, _ = listener.accept()
        threading.Thread(target=lambda: [None for _ in iter(lambda: connection.recv(65536), b"")], daemon=True).start()
threading.Thread(target=take, daemon=True).start()
print("ready", flush=True)
last = {}
while True:
    packet = packets.recv(128)
    if packet[9] == 6 and struct.unpack_from("!H", packet, 22)[0] == 9000:
        port, tos = struct.unpack_from("!H", packet, 20)[0], packet[1]
        if last.get(port) != tos:
            last[port] = tos
            print(port, tos >> 2, flush=True)
"""

# Prints the flags and the DSCP of each TCP packet that opens a connection over the NIC with an address, or answers one.
_HANDSHAKES = """
import socket, sys
packets = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(3))
own = socket.inet_aton(sys.argv[1])
print("ready", flush=True)
while True:
    packet, (interface, protocol, *_) = packets.recvfrom(64)
    is_syn = protocol == 0x800 and packet[9] == 6 and packet[33] & 2
    if is_syn and interface != "lo" and own in (packet[12:16], packet[16:20]):
        print("SYN-ACK" if packet[33] & 16 else "SYN", packet[1] >> 2, flush=True)
"""


class Output:
    """A process on a host, and the lines it prints."""

    def __init__(self, bed: Testbed, host: int, command: list[str], folder: Path, **environment: str) -> None:
        self.file = folder / f"{len(list(folder.iterdir()))}.log"
        output = os.open(self.file, os.O_WRONLY | os.O_CREAT, 0o600)
        everything = {**os.environ, "PYTHONPATH": str(ROOT), "LEVELLER_SECRET": SECRET, **environment}
        self.process: HostProcess = bed.start(host, command, environment=everything, stdout=output, stderr=output)
        os.close(output)

    def lines(self) -> list[str]:
        return self.file.read_text().splitlines()


def until(true: Callable[[], Any], what: str) -> Any:
    """Waits for something to become true, and returns it."""
    deadline = time.monotonic() + WAIT_LIMIT
    while not (found := true()):
        assert time.monotonic() < deadline, what
        time.sleep(0.02)
    return found


def code(text: str, *arguments: str) -> list[str]:
    return [sys.executable, "-c", text, *arguments]


def leveller(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "leveller", *arguments]


class TestMarks:
    """Of live connections of programs that know nothing of them."""

    def test_packets_carry_them_until_the_marker_is_killed(self, bed: Testbed, tmp_path: Path) -> None:
        """Kill -9 leaves nothing; a second marker is refused as long as the first one lives."""
        receiver = Output(bed, 1, code(_RECEIVER), tmp_path)
        until(lambda: receiver.lines(), "the receiver does not start")
        Output(bed, 0, code(_SENDER, bed.shape.address(1, 0), "0.01"), tmp_path)
        port = until(lambda: [line for line in receiver.lines() if line.endswith(" 0")], "no packet")[0].split()[0]
        flow = [bed.shape.address(0, 0), port, bed.shape.address(1, 0), "9000"]
        marker = Output(bed, 0, [sys.executable, str(ROOT / "tests/cluster/marker.py"), *flow, "40"], tmp_path)
        until(lambda: f"{port} 40" in receiver.lines(), "no packet carries the mark")
        assert marker.lines() == ["40"]
        second = Output(bed, 0, [sys.executable, str(ROOT / "tests/cluster/marker.py"), *flow, "8"], tmp_path)
        assert "another agent marks flows" in until(lambda: second.lines(), "the second says nothing")[0]
        marker.process.send_signal(signal.SIGKILL)
        until(lambda: receiver.lines()[-1] == f"{port} 0", "the mark outlives its marker")
        third = Output(bed, 0, [sys.executable, str(ROOT / "tests/cluster/marker.py"), *flow, "8"], tmp_path)
        until(lambda: f"{port} 8" in receiver.lines(), "the third does not take over")
        assert third.lines() == ["8"]


@contextmanager
def running(bed: Testbed, tmp_path: Path) -> Iterator[tuple[str, list[Output]]]:
    """Two jobs, one slow and one fast, that share a trunk; agents on their hosts."""
    receivers = [Output(bed, host, code(_RECEIVER), tmp_path) for host in (1, 3)]
    for receiver in receivers:
        until(receiver.lines, "a receiver does not start")
    for host, name, pause in ((0, "slow", "0.2"), (2, "fast", "0.05")):
        to = bed.shape.address(host + 1, 0)
        Output(bed, host, code(_SENDER, to, pause), tmp_path, LEVELLER_JOB=name)
    address = bed.shape.management_address(0) + ":7400"
    jobs = tmp_path / "jobs.toml"
    jobs.write_text('[[job]]\nname = "slow"\nideal = 0.1\n[[job]]\nname = "fast"\nideal = 0.05\n')
    for host in (0, 2):
        arguments = ["agent", "--controller", address, "--host", f"h{host}", "--jobs", str(jobs), "--scan", "0.1"]
        Output(bed, host, leveller(*arguments, "--fallback", "4"), tmp_path)
    yield address, receivers


def last_mark(receiver: Output) -> str:
    return receiver.lines()[-1].split()[-1]


def status(bed: Testbed, tmp_path: Path, address: str, *more: str) -> dict[str, Any]:
    asked = Output(bed, 0, leveller(*(more or ("status",)), "--json", "--controller", address), tmp_path)
    assert asked.process.wait(20) == 0, asked.lines()
    found: dict[str, Any] = json.loads(asked.file.read_text())
    return found


@pytest.fixture
def leaf_spine() -> Iterator[Testbed]:
    with Testbed(4, 1, "1gbit", priorities=True, leaves=2, spines=1, trunk="100mbit") as made:
        yield made


class TestController:
    """The whole of it, as an operator starts it."""

    def test_levels_follow_progress_and_outlive_the_controller(self, leaf_spine: Testbed, tmp_path: Path) -> None:
        """Whoever is behind is marked higher, over probed paths; without a controller that stays, then falls back."""
        bed = leaf_spine
        with running(bed, tmp_path) as (address, (slow, fast)):
            arguments = ["controller", "--levels", "2", "--period", "0.2", "--ask-every", "0.1", "--no-profile"]
            controller = Output(bed, 0, leveller(*arguments), tmp_path)
            until(controller.lines, "the controller does not start")

            def behind() -> bool:
                found = status(bed, tmp_path, address)
                rates = {job["job"]: job["rate"] for job in found["jobs"]}
                assert all(host["refused"] == 0 for host in found["hosts"])
                # The agents report their jobs one by one, and a job has no rate at first.
                slow_rate, fast_rate = rates.get("slow"), rates.get("fast")
                return slow_rate is not None and fast_rate is not None and slow_rate < 0.6 < fast_rate

            until(behind, "the rates are not those of the jobs")
            until(lambda: (last_mark(slow), last_mark(fast)) == ("40", "0"), "the slow job is not marked higher")

            def probed() -> bool:
                told = status(bed, tmp_path, address, "explain", "slow")
                return any(flow["meets"] == {"fast": 0} and len(flow["path"]) >= 3 for flow in told["flows"])

            until(probed, "the path is not found")
            marks = len(slow.lines())
            words = ["compare", "-c", address, "--rounds", "3", "--seconds", "2"]
            comparing = Output(bed, 0, leveller(*words), tmp_path)
            assert comparing.process.wait(120) == 0, comparing.lines()
            assert "with 95 % confidence" in " ".join(comparing.lines()[-2:])
            assert "0" in [line.split()[-1] for line in slow.lines()[marks:]], "the levels were never off"
            until(lambda: last_mark(slow) == "40", "the levels do not return")
            controller.process.send_signal(signal.SIGKILL)
            time.sleep(1)
            assert last_mark(slow) == "40"
            until(lambda: last_mark(slow) == "0", "marks do not fall back")
            Output(bed, 0, leveller(*arguments), tmp_path)
            until(lambda: last_mark(slow) == "40", "a new controller does not learn all anew")

    def test_a_new_job_is_profiled(self, leaf_spine: Testbed, tmp_path: Path) -> None:
        """Its ideal time is measured where nobody gave one."""
        bed = leaf_spine
        receiver = Output(bed, 1, code(_RECEIVER), tmp_path)
        until(receiver.lines, "the receiver does not start")
        Output(bed, 0, code(_SENDER, bed.shape.address(1, 0), "0.1"), tmp_path, LEVELLER_JOB="new")
        address = bed.shape.management_address(0) + ":7400"
        Output(bed, 0, leveller("controller", "--period", "0.1", "--ask-every", "0.1"), tmp_path)
        Output(bed, 0, leveller("agent", "--controller", address, "--scan", "0.1"), tmp_path)
        until(receiver.lines, "nothing arrives")
        until(lambda: last_mark(receiver) == "40", "it is not alone at the top")
        ideal = until(
            lambda: [job["ideal"] for job in status(bed, tmp_path, address)["jobs"] if job["ideal"]], "no ideal time"
        )
        assert 0.09 < ideal[0] < 0.2


def test_an_agent_leaves_nothing(bed: Testbed, tmp_path: Path) -> None:
    """SIGTERM takes its table away."""
    agent = Output(bed, 0, leveller("agent", "--controller", "127.0.0.1:1"), tmp_path)
    asked = "print(Nfnetlink().get(ask()) is not None)"
    check = code(f"from leveller.enforce.nfnetlink import Nfnetlink; from leveller.enforce.table import ask; {asked}")

    def there_is_a_table() -> bool:
        asked = Output(bed, 0, check, tmp_path)
        assert asked.process.wait(20) == 0, asked.lines()
        return asked.lines() == ["True"]

    until(there_is_a_table, "there is no table")
    agent.process.send_signal(signal.SIGTERM)
    assert agent.process.wait(10) == 0, agent.lines()
    assert not there_is_a_table()


def test_commands_say_what_is_wrong(tmp_path: Path) -> None:
    """In one sentence, without a trace."""
    for arguments, why in (
        (["status", "--controller", "127.0.0.1:1"], "no answer from a controller at 127.0.0.1:1"),
        (["agent", "--controller", "127.0.0.1:1", "--jobs", str(tmp_path / "none")], "No such file"),
        (["controller", "--policy", "best"], "unknown policy 'best': choose lowest-rate-first, crux, fair"),
        (["controller", "--levels", "9"], "less than or equal to 6"),
    ):
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "LEVELLER_SECRET": SECRET}
        ended = subprocess.run(leveller(*arguments), env=environment, capture_output=True, text=True, timeout=60)
        assert ended.returncode in (1, 2)
        assert why in ended.stderr, ended.stderr
        assert "Traceback" not in ended.stderr


@pytest.mark.skipif(
    not VERBS.exists(), reason="the emulated libibverbs is not built: install libibverbs-dev, and run make tests-build"
)
def test_jobs_over_rdma_get_the_classes_of_the_site(bed: Testbed, tmp_path: Path) -> None:
    """On our transport and on the net plugin. The lowest level is not NCCL_IB_TC; without a table, all levels are."""
    address, jobs = bed.shape.management_address(0) + ":7400", tmp_path / "jobs.toml"
    ideals = {"behind": 1e-6, "ahead": 1e3, "plugin": 1e3, "plain": 1e3}
    jobs.write_text("".join(f'[[job]]\nname = "{name}"\nideal = {ideal}\n' for name, ideal in ideals.items()))
    arguments = ["controller", "--levels", "2", "--period", "0.2", "--ask-every", "0.1", "--no-profile"]
    Output(bed, 0, leveller(*arguments), tmp_path)
    Output(bed, 0, leveller("agent", "-c", address, "--jobs", str(jobs), "--scan", "0.1", "--no-probe"), tmp_path)

    def start(name: str, kind: str, table: str, **more: str) -> Output:
        settings = {"THESEUS_NET": "verbs", "THESEUS_AGENT": "off", "NCCL_SOCKET_IFNAME": "=lo", "NCCL_IB_TC": "160"}
        settings |= {"LEVELLER_JOB": name, "THESEUS_IB_CLASSES": table, "VERBS_LIBRARY": str(VERBS)}
        command = [sys.executable, str(ROOT / "tests/cluster/rdma_job.py"), kind]
        return Output(bed, 0, command, tmp_path, **settings, **more)

    def start_ranks(name: str, port: int) -> Output:
        job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "VERBS_WIRE": name}
        start(name, "ranks", "32,96", RANK="1", VERBS_PROCESS="1", THESEUS_HOST="h1", **job)
        return start(name, "ranks", "32,96", RANK="0", VERBS_PROCESS="0", THESEUS_HOST="h0", **job)

    def selectors(job: Output) -> set[str]:
        assert job.process.poll() is None, job.lines()[-20:]
        return {each for line in job.lines() if line.startswith("selectors") for each in line.split()[1:]}

    behind, ahead = start_ranks("behind", 29500), start_ranks("ahead", 29600)
    plugin, plain = start("plugin", "plugin", "32,96"), start("plain", "plugin", "")
    until(lambda: "3" in selectors(behind), "the job that is behind does not get the upper class")
    until(lambda: "1" in selectors(ahead), "the job that is ahead does not get the lower class")
    until(lambda: "1" in selectors(plugin), "the plugin does not get the lower class")
    until(lambda: "THESEUS_IB_CLASSES" in plain.file.read_text(), "the job without a table is not told")
    refused = until(lambda: status(bed, tmp_path, address, "explain", "plain")["refused"], "the operator is not told")
    assert all("THESEUS_IB_CLASSES" in each["reason"] for each in refused)
    assert status(bed, tmp_path, address, "explain", "ahead")["refused"] == []
    assert selectors(plain) == {"5"}
    assert plain.file.read_text().count("THESEUS_IB_CLASSES") == 1


@pytest.mark.exhaustive
def test_an_unchanged_job_needs_no_name_log_or_option(tmp_path: Path) -> None:
    """`theseus run` draws another name on each host, and the program prints nothing."""
    with Testbed(2, 1, "1gbit", priorities=True) as bed, Deployment(bed, tmp_path) as deployed:
        job = TrainingJob(bed, tmp_path, 0, Drawn(0.2, 0.01, 0, 1000, 0.0, 0.0), "host")
        job.await_steps(6)
        (shown,) = until(lambda: [each for each in deployed.status()["jobs"] if each["rate"]], "it has no rate")
        assert (shown["job"], shown["hosts"]) == (job.name, ["host0", "host1"])
        assert shown["ideal"] and shown["flows"] > 0
        assert len(deployed.status()["jobs"]) == 1


@pytest.mark.exhaustive
def test_a_job_reconnects_with_the_highest_mark_only_beside_leveller(tmp_path):
    """An outage makes the ranks and Theseus's agents replace their connections."""
    with Testbed(2, 1, "1gbit", priorities=True) as bed:
        job = TrainingJob(bed, tmp_path, 0, Drawn(0.2, 0.01, 0, 1000, 0.0, 0.0), "host")

        def handshakes_after_an_outage():
            job.await_steps(25)  # in which its processes notice whether LEVELLER runs
            watcher = Output(bed, 1, code(_HANDSHAKES, bed.shape.address(1, 0)), tmp_path)
            until(watcher.lines, "the watcher does not start")
            bed.set_link(0, 0, up=False)
            time.sleep(5)
            bed.set_link(0, 0, up=True)
            job.await_steps(10)
            watcher.process.kill()
            return set(watcher.lines()[1:])

        with Deployment(bed, tmp_path) as deployed:
            until(lambda: [each for each in deployed.status()["jobs"] if len(each["hosts"]) == 2], "it is not found")
            assert handshakes_after_an_outage() == {"SYN 40", "SYN-ACK 40"}
        assert handshakes_after_an_outage() == {"SYN 0", "SYN-ACK 0"}


@pytest.mark.slow
def test_an_unchanged_job_shows_its_level_and_what_hermod_gains(tmp_path: Path) -> None:
    with Testbed(2, 1, "1gbit", priorities=True) as bed, Deployment(bed, tmp_path):
        launch = Launch([0, 1], options=["--hermod-compare=2"])
        job = EndlessJob(bed, tmp_path / "job", launch, ["endless_ddp", 1 << 16, 0.1, 0, 1000, 0])
        (measured,) = until(lambda: re.findall("hermod: (.* was measured in 2 rounds): ", job.output()), job.folder)

        def shows(command: list[str], *patterns: str) -> bool:
            said = " ".join(job.command(bed, *command).split())
            return all(re.search(each, said) for each in (f"tagged; {measured}", *patterns))

        until(lambda: shows(["status"], r"LEVELLER: level \d, where \d is the highest"), job.folder / "command")
        report = ["report", "--output", str(tmp_path / "report.html")]
        until(lambda: shows(report, "LEVELLER the job had a level for"), job.folder / "command")
        families = families_of(json.loads(job.command(bed, "status", "--json")))
        values = {each.name: each.samples[0].value for each in families if each.samples}
        assert values["theseus_leveller_level"] < values["theseus_leveller_levels"]
        assert values["theseus_hermod_tagging"] == 1
        assert values["theseus_hermod_gain_low_ratio"] <= values["theseus_hermod_gain_ratio"] > 0
