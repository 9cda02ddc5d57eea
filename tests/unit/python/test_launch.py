"""Rank discovery follows its order, and refuses what makes no sense by name; the id exchange reaches every rank."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
import time

import pytest

from theseus_py import launch
from theseus_py.errors import InvalidArgument, InvalidUsage, Timeout

TORCHRUN = {
    "RANK": "3",
    "WORLD_SIZE": "8",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "2",
    "MASTER_ADDR": "10.0.0.1",
    "MASTER_PORT": "29500",
}
OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "2",
    "OMPI_COMM_WORLD_SIZE": "4",
    "OMPI_COMM_WORLD_LOCAL_RANK": "0",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "2",
    "PMIX_NAMESPACE": "prterun-7",
}
PMI = {"PMI_RANK": "1", "PMI_SIZE": "2", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "2"}
SLURM = {
    "SLURM_PROCID": "5",
    "SLURM_NTASKS": "6",
    "SLURM_LOCALID": "1",
    "SLURM_STEP_TASKS_PER_NODE": "2(x3)",
    "SLURM_JOB_ID": "11",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NODELIST": "gpu[07-09,12]",
}


@pytest.mark.parametrize(
    ("environ", "source", "rank", "ranks", "local_rank", "local_ranks"),
    [
        (TORCHRUN, "torchrun", 3, 8, 1, 2),
        (OPEN_MPI, "Open MPI", 2, 4, 0, 2),
        (PMI, "PMI", 1, 2, 1, 2),
        (SLURM, "SLURM", 5, 6, 1, 2),
        (TORCHRUN | OPEN_MPI | PMI | SLURM, "torchrun", 3, 8, 1, 2),
        (OPEN_MPI | PMI | SLURM, "Open MPI", 2, 4, 0, 2),
        (PMI | SLURM, "PMI", 1, 2, 1, 2),
    ],
)
def test_first_launcher_in_the_order_wins(
    environ: dict[str, str], source: str, rank: int, ranks: int, local_rank: int, local_ranks: int
) -> None:
    place = launch.discover(environ)
    assert (place.source, place.rank, place.ranks) == (source, rank, ranks)
    assert (place.local_rank, place.local_ranks) == (local_rank, local_ranks)


ALLOCATION = {
    "SLURM_JOB_ID": "11",
    "SLURM_JOB_NODELIST": "rack[1-2]n[03-04],cpu1",
    "SLURM_NTASKS": "8",
    "SLURM_PROCID": "0",
    "SLURM_LOCALID": "0",
}
SALLOC = ALLOCATION | {"SLURM_STEP_ID": "4294967290", "SLURM_STEP_NUM_TASKS": "1", "SLURM_STEP_NODELIST": "rack1n03"}


@pytest.mark.parametrize(
    "extra",
    [
        {"PMI_RANK": "5", "PMI_SIZE": "6"},
        {"PMI_RANK": "0", "PMI_SIZE": "1", "PMI_JOBID": "11.3"},  # of an outer step
        {"PMIX_RANK": "5", "PMIX_NAMESPACE": "slurm.pmix.11.0"},
        {"SLURM_NTASKS": "64", "SLURM_STEP_NUM_TASKS": "6"},  # --preserve-env
    ],
)
def test_a_task_of_srun_has_one_place_whatever_its_options(extra: dict[str, str]) -> None:
    assert launch.discover(SLURM | extra) == launch.discover(SLURM)


@pytest.mark.parametrize(("node", "tasks"), [("0", 2), ("1", 2), ("2", 1), ("4", 3), ("5", None), ("", None)])
def test_nodes_may_have_different_numbers_of_tasks(node: str, tasks: int | None) -> None:
    environ = SLURM | {"SLURM_NTASKS": "11", "SLURM_STEP_TASKS_PER_NODE": "2(x2),1,3(x2)", "SLURM_NODEID": node}
    assert launch.discover(environ).local_ranks == tasks


def test_tasks_on_one_node_need_no_name_that_resolves() -> None:
    assert launch.discover(SLURM | {"SLURM_STEP_TASKS_PER_NODE": "6"}).address is None


@pytest.mark.parametrize("shell", [ALLOCATION, SALLOC], ids=["sbatch", "salloc"])
def test_the_shell_of_an_allocation_is_no_task(shell: dict[str, str]) -> None:
    with pytest.raises(InvalidUsage, match="put srun"):
        launch.discover(shell)
    assert launch.launched(shell) is None
    alone = shell | {"SLURM_NTASKS": "1"}
    assert launch.discover(alone).ranks == 1
    assert launch.launched(alone) is None
    assert launch.launched(shell | TORCHRUN) == launch.discover(TORCHRUN | {"SLURM_JOB_ID": "11"})


def test_ranks_of_mpirun_in_an_allocation_meet_at_its_first_node() -> None:
    beside_mpirun = launch.discover(ALLOCATION | OPEN_MPI)
    below_daemon = launch.discover(ALLOCATION | OPEN_MPI | {"SLURM_STEP_ID": "0", "SLURM_STEP_NODELIST": "cpu1"})
    assert beside_mpirun == below_daemon
    assert beside_mpirun.address == "rack1n03"


def test_explicit_arguments_win() -> None:
    place = launch.discover(TORCHRUN, rank=0, ranks=2)
    assert (place.source, place.rank, place.ranks) == ("arguments", 0, 2)


def test_address_comes_from_the_environment_or_from_slurm() -> None:
    torchrun = launch.discover(TORCHRUN)
    assert (torchrun.address, torchrun.port) == ("10.0.0.1", 29500)
    slurm = launch.discover(SLURM)
    assert slurm.address == "gpu07"
    assert slurm.port == launch.discover(SLURM | {"SLURM_PROCID": "0"}).port
    assert launch.discover(OPEN_MPI).address is None


@pytest.mark.parametrize(
    ("environ", "named"),
    [
        ({"RANK": "x", "WORLD_SIZE": "2"}, "RANK='x'"),
        ({"RANK": "2", "WORLD_SIZE": "2"}, "rank 2 of 2"),
        ({"RANK": "-1", "WORLD_SIZE": "2"}, "rank -1"),
        ({"RANK": "0", "WORLD_SIZE": "0"}, "of 0 ranks"),
        ({**TORCHRUN, "MASTER_PORT": "99999"}, "99999"),
    ],
)
def test_nonsense_is_named(environ: dict[str, str], named: str) -> None:
    with pytest.raises(InvalidArgument, match=named):
        launch.discover(environ)


def test_no_launcher_says_what_to_do_and_what_half_was_there() -> None:
    with pytest.raises(InvalidUsage, match="torchrun, mpirun or srun"):
        launch.discover({})
    with pytest.raises(InvalidUsage, match="RANK alone"):
        launch.discover({"RANK": "0"})


def test_rank_and_ranks_go_together() -> None:
    with pytest.raises(InvalidArgument, match="together"):
        launch.discover({}, rank=0)


RANK_PROGRAM = """
import sys
from theseus_py import id_exchange, launch
id_exchange._REPLY_SECONDS /= 8  # the wait for a silent port
place = launch.discover(dict(item.split("=", 1) for item in sys.argv[1:]))
for number in range(3):
    print(launch.exchange_unique_id(place, lambda: bytes([number]) * 128, timeout=30).hex())
"""


def run_exchange(environ: dict[str, str], rank_variable: str, ranks: int) -> list[list[str]]:
    """Start one process per rank; return the lines each printed: three ids, one per exchange."""
    processes = []
    for rank in range(ranks):
        arguments = [f"{name}={value}" for name, value in {**environ, rank_variable: str(rank)}.items()]
        command = [sys.executable, "-c", RANK_PROGRAM, *arguments]
        processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    outputs = [process.communicate(timeout=60)[0].split() for process in processes]
    assert [process.returncode for process in processes] == [0] * ranks
    return outputs


EXPECTED = [bytes([number]).hex() * 128 for number in range(3)]


def test_exchange_over_tcp_skips_a_busy_port_and_ignores_other_clients() -> None:
    with socket.socket() as squatter:
        squatter.bind(("127.0.0.1", 0))
        squatter.listen()
        port = squatter.getsockname()[1] - 1
        environ = {"WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        outsiders = threading.Thread(target=knock, args=(port + 2,), daemon=True)
        outsiders.start()
        assert run_exchange(environ, "RANK", 3) == [EXPECTED] * 3


def knock(port: int) -> None:
    """Connect again and again, say something else, and go."""
    for _ in range(200):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1) as connection:
            connection.sendall(b"GET / HTTP/1.0")
        time.sleep(0.01)


def test_exchange_on_one_host_needs_no_address() -> None:
    environ = {"PMI_SIZE": "3", "MPI_LOCALNRANKS": "3", "PMI_PORT": f"job-{os.getpid()}"}
    assert run_exchange(environ, "PMI_RANK", 3) == [EXPECTED] * 3


def test_exchange_over_several_hosts_without_address_says_what_to_set() -> None:
    place = launch.discover(OPEN_MPI)
    with pytest.raises(InvalidUsage, match="MASTER_ADDR"):
        launch.exchange_unique_id(place, lambda: b"")


def test_exchange_gives_up_in_time_when_rank_0_is_missing() -> None:
    place = launch.discover(
        {"PMI_RANK": "1", "PMI_SIZE": "2", "MPI_LOCALNRANKS": "2", "PMI_PORT": f"alone-{os.getpid()}"}
    )
    with pytest.raises(Timeout, match="rank 0 did not answer"):
        launch.exchange_unique_id(place, lambda: b"", timeout=0.3)


def test_one_rank_exchanges_nothing() -> None:
    place = launch.discover({"RANK": "0", "WORLD_SIZE": "1"})
    assert launch.exchange_unique_id(place, lambda: b"mine") == b"mine"
