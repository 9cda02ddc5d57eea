"""Who can join a job, what a job shows of itself, and that a failed start names its cause on every rank."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from process.agents import WAIT_LIMIT, eventually

from theseus_py import AGENT_COMMAND
from theseus_py.agent.client import find
from theseus_py.agent.raft.members import Members
from theseus_py.spawn import free_port

Rank = subprocess.Popen[str]
Start = Callable[..., Rank]
BOTH_WAYS = pytest.mark.parametrize("way", ["by_comm_id", "by_launcher"])


@pytest.fixture
def start() -> Iterator[Start]:
    """Return a function that starts a rank of starting.py; all ranks of a test get one address."""
    port, started = free_port(), []

    def start_rank(way: str, rank: int, ranks: int = 2, prefix: tuple[str, ...] = (), **settings: str) -> Rank:
        place = {"RANK": str(rank), "WORLD_SIZE": str(ranks), "NCCL_SOCKET_IFNAME": "lo"}
        if way == "by_launcher":
            place |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port - 1)}
        elif way != "forks_its_ranks":
            place |= {"NCCL_COMM_ID": f"127.0.0.1:{port}"}
        command = [*prefix, sys.executable, str(Path(__file__).with_name("starting.py")), way]
        environment = {**os.environ, **place, "THESEUS_INIT_TIMEOUT": str(WAIT_LIMIT), **settings}
        started.append(subprocess.Popen(command, env=environment, stdin=-1, stdout=-1, text=True))
        return started[-1]

    yield start_rank
    for rank in started:
        with rank:
            rank.kill()


def said(rank: Rank) -> str:
    return rank.communicate(timeout=2 * WAIT_LIMIT)[0].strip()


def listeners(pid: int) -> set[str]:
    """Return the IPv4 addresses at which a process listens; those of IPv6 as the kernel prints them."""
    links, found = set(), set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            links.add(os.readlink(descriptor))
    for table in Path("/proc/net").glob("tcp*"):
        for row in (line.split() for line in table.read_text().splitlines()[1:]):
            if row[3] == "0A" and f"socket:[{row[9]}]" in links:
                address = row[1].partition(":")[0]
                found.add(socket.inet_ntoa(bytes.fromhex(address)[::-1]) if len(address) == 8 else address)
    return found


@BOTH_WAYS
@pytest.mark.parametrize("name", ["THESEUS_JOB_ID", "SLURM_JOB_ID"])
@pytest.mark.sample(2)
@pytest.mark.slow
def test_two_jobs_at_one_address_do_not_mix(start: Start, way: str, name: str) -> None:
    """The second job starts and ends while the first one's rank 0 waits for a rank 1."""
    first = [start(way, 0, VALUE="1", **{name: "1"})]
    eventually(lambda: listeners(first[0].pid), "rank 0 listens")
    assert [said(rank) for rank in [start(way, r, VALUE="100", **{name: "2"}) for r in (1, 0)]] == ["200"] * 2
    first.append(start(way, 1, VALUE="1", **{name: "1"}))
    assert [said(rank) for rank in first] == ["2"] * 2


@BOTH_WAYS
@pytest.mark.slow
def test_only_ranks_with_the_secret_join_and_others_do_not_disturb_the_start(start: Start, way: str) -> None:
    ranks = [start(way, 0, THESEUS_JOIN_SECRET="right")]
    wrong, missing = start(way, 1, THESEUS_JOIN_SECRET="wrong"), start(way, 1)
    assert "THESEUS_JOIN_SECRET differs" in said(wrong)
    assert "it has no THESEUS_JOIN_SECRET" in said(missing)
    ranks.append(start(way, 1, THESEUS_JOIN_SECRET="right"))
    assert [said(rank) for rank in ranks] == ["2"] * 2


@BOTH_WAYS
def test_the_waiting_ranks_name_a_refusal_for_the_secret(start: Start, way: str) -> None:
    """The shortest timeout counts, so the last rank's ends the wait."""
    ranks = [start(way, 0, 3)]
    assert "it has THESEUS_JOIN_SECRET set" in said(start(way, 2, 3, THESEUS_JOIN_SECRET="unexpected"))
    ranks.append(start(way, 1, 3, THESEUS_INIT_TIMEOUT="1"))
    for text in map(said, ranks):
        assert text.startswith("Timeout") and "rank 2" in text and "THESEUS_JOIN_SECRET" in text


@BOTH_WAYS
def test_a_rank_that_cannot_start_tells_the_others_why(start: Start, way: str) -> None:
    ranks = [start(way, 0)]
    eventually(lambda: listeners(ranks[0].pid), "rank 0 listens")
    ranks.append(start(way, 1, THESEUS_NICS="nosuch0"))
    assert all("THESEUS_NICS names 'nosuch0'" in said(rank) for rank in ranks)


def test_a_rank_without_its_gpu_tells_the_others_why(start: Start) -> None:
    ranks = [start("by_comm_id", 0)]
    eventually(lambda: listeners(ranks[0].pid), "rank 0 listens")
    cause = said(start("by_comm_id", 1, THESEUS_DEVICE="cuda", CUDA_VISIBLE_DEVICES="")).partition(": ")[2]
    assert cause and f"could not start: {cause}" in said(ranks[0])


def test_ranks_of_a_launcher_do_not_meet_at_nccl_comm_id(start: Start) -> None:
    """Other jobs may have the same one; here its port is taken."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        ranks = [start("by_launcher", rank, NCCL_COMM_ID=f"127.0.0.1:{bound.getsockname()[1]}") for rank in range(2)]
        assert [said(rank) for rank in ranks] == ["2"] * 2


@pytest.mark.slow
def test_a_job_takes_over_the_port_when_the_other_job_ends(start: Start, tmp_path: Path) -> None:
    other = start("by_comm_id", 0, THESEUS_JOB_ID="other", NCCL_DEBUG="INFO", NCCL_DEBUG_FILE=str(tmp_path / "log"))
    eventually(lambda: listeners(other.pid), "the other job listens")
    ranks = [start("by_comm_id", 0, THESEUS_JOB_ID="own")]
    eventually(lambda: f"pid {ranks[0].pid}) of 2 joined" in (tmp_path / "log").read_text(), "it serves this job")
    other.kill()
    other.wait()
    ranks.append(start("by_comm_id", 1, THESEUS_JOB_ID="own"))
    assert [said(rank) for rank in ranks] == ["2"] * 2


@pytest.mark.slow
def test_a_rank_0_that_cannot_accept_all_ranks_names_the_limit(start: Start) -> None:
    first = start("out_of_files", 0, 8)
    for rank in range(1, 8):
        start("by_comm_id", rank, 8)
    assert "ulimit -n" in said(first)


def test_rank_0_on_the_wrong_host_is_told_at_once(start: Start) -> None:
    with socket.socket() as bound:  # taken, and nothing listens
        bound.bind(("127.0.0.1", 0))
        text = said(start("by_comm_id", 0, NCCL_COMM_ID=f"127.0.0.1:{bound.getsockname()[1]}"))
    assert "NCCL_COMM_ID must name a free port on the host of rank 0" in text


def test_ranks_may_be_forked_after_the_id_was_made(start: Start) -> None:
    assert said(start("forks_its_ranks", 0)) == str([3] * 6)


def test_the_soft_limit_of_open_files_is_raised(start: Start) -> None:
    nics = ",".join(f"127.0.0.{rail}" for rail in range(1, 17))
    ranks = [start("with_few_files", rank, THESEUS_HOST=f"h{rank}", THESEUS_NICS=nics) for rank in range(2)]
    assert [said(rank) for rank in ranks] == ["2"] * 2


@pytest.mark.skipif(os.geteuid() != 0, reason="switches to another user: run as root")
def test_ranks_of_two_users_work_together(start: Start) -> None:
    ranks = [start("as_another_user" if rank % 2 else "by_comm_id", rank, 4) for rank in range(4)]
    assert [said(rank) for rank in ranks] == ["4"] * 4


def test_a_rank_in_a_container_joins(start: Start) -> None:
    """It has its own user namespace, host name and /dev/shm."""
    container = ("unshare", "-Urmu", "sh", "-c", 'hostname box && mount -t tmpfs none /dev/shm && exec "$@"', "sh")
    if subprocess.run([*container, "true"], check=False).returncode != 0:
        pytest.skip("cannot create user namespaces: run as root")
    ranks = [start("by_launcher", 0), start("by_launcher", 1, prefix=container)]
    assert [said(rank) for rank in ranks] == ["2"] * 2


@pytest.mark.slow
def test_a_job_shows_no_secret_and_listens_only_on_its_interfaces(start: Start, tmp_path: Path) -> None:
    join_secret, host, port = secrets.token_hex(16), f"host-{secrets.token_hex(4)}", free_port()
    settings = {
        "HOLD": "1",
        "THESEUS_JOIN_SECRET": join_secret,
        "THESEUS_AGENT": AGENT_COMMAND,
        "THESEUS_STATE_DIR": str(tmp_path / "state"),
        "THESEUS_HOST": host,
        "THESEUS_NICS": "127.0.0.2,127.0.0.3",
        "THESEUS_METRICS_PORT": str(port),
        "NCCL_DEBUG": "TRACE",
        "NCCL_DEBUG_SUBSYS": "ALL",
        "NCCL_DEBUG_FILE": str(tmp_path / "log"),
    }
    ranks = [start("by_launcher", rank, **settings) for rank in range(2)]
    members = eventually(lambda: next(tmp_path.glob("state/*/*/members.json"), None), "the agent knows its members")
    agent_secret = Members.from_saved(json.loads(members.read_text())).secret

    def reported() -> dict[str, object] | None:
        with contextlib.ExitStack() as stack:
            statuses = [each.status() for each in map(stack.enter_context, find()) if each.host == f"virtual:{host}"]
        return next((status for status in statuses if status["communicators"]), None)

    status = eventually(reported, "the ranks report")
    assert listeners(ranks[1].pid) - {"0" * 24 + "01000000"} == {"127.0.0.1", "127.0.0.2", "127.0.0.3"}
    assert listeners(status["pid"]) == {"127.0.0.1", "127.0.0.2", "127.0.0.3"}  # the first is that of the metrics
    assert all(path.stat().st_mode & 0o077 == 0 for path in (tmp_path / "state").rglob("*"))
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}/metrics") as page:
        shown = [page.read(), json.dumps(status).encode(), (tmp_path / "log").read_bytes(), bytes(members)]
    shown.append(Path(f"/proc/{status['pid']}/cmdline").read_bytes())
    for command in ("env", "info"):
        arguments = [sys.executable, "-c", "from theseus_py.cli import main; main()", command]
        shown.append(subprocess.check_output(arguments, env={**os.environ, **settings, "COLUMNS": "400"}))
    assert b"(hidden)" in shown[-2]
    for secret in (join_secret.encode(), agent_secret, agent_secret.hex().encode()):
        assert not any(secret in each for each in shown)
    for rank in ranks:
        assert rank.stdin is not None
        print(file=rank.stdin, flush=True)
    assert [said(rank) for rank in ranks] == ["joined\n2"] * 2
