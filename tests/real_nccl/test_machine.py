"""NVIDIA's NCCL alone on the emulated machine, with its own kernels."""

import re

import pytest

from real_nccl import jobs
from real_nccl.jobs import ALONE, run
from theseus_py.testbed import Testbed, missing

PROTOCOLS = ["LL", "LL128", "Simple"]


def log_of_sums(release, folder, ranks, hosts, settings):
    log = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT,TUNING", "NCCL_DEBUG_FILE": str(folder / "log.%p")}
    assert run(release, ALONE, "cases.sums_and_messages", ranks, hosts, settings | log) == [6] * ranks
    return "".join(file.read_text() for file in folder.iterdir())


@pytest.mark.sample(7)
@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize(("algorithm", "hosts"), [("Tree", 2), ("Ring", 1)])
def test_each_protocol_gives_the_sums(release, algorithm, hosts, protocol, tmp_path):
    settings = {"NCCL_ALGO": algorithm, "NCCL_PROTO": protocol, "NCCL_CUMEM_ENABLE": "1", "FAKE_DELAYS": "1"}
    said = log_of_sums(release, tmp_path, 3, hosts, settings)
    # Older releases log numbers.
    names, numbers = (
        (algorithm.upper(), protocol.upper()),
        (str(int(algorithm == "Ring")), str(PROTOCOLS.index(protocol))),
    )
    assert set(re.findall(r"Bytes -> Algo (\w+) proto (\w+)", said)) in ({names}, {numbers})
    assert "via P2P/CUMEM" in said
    assert ("via NET/Socket" in said) == (hosts > 1)


@pytest.mark.parametrize(
    ("setting", "way"), [({"NCCL_CUMEM_ENABLE": "0"}, "P2P/IPC"), ({"NCCL_P2P_DISABLE": "1"}, "SHM")]
)
def test_older_ways_between_the_gpus_of_a_host(release, setting, way, tmp_path):
    assert f"via {way}" in log_of_sums(release, tmp_path, 2, 1, setting)


@pytest.mark.parametrize("hosts", [1, 2])
def test_a_graph_runs_only_when_it_is_launched(release, hosts):
    assert run(release, ALONE, "cases.graph_launched_again", hosts=hosts) == [[1, 4, 16]] * 2


def test_one_hardware_queue_suffices(newest):
    settings = {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}
    assert run(newest, ALONE, "cases.sums_and_messages", 3, 2, settings) == [6] * 3
    assert run(newest, ALONE, "cases.graph_launched_again", 2, 2, settings) == [[1, 4, 16]] * 2


def test_a_later_record_of_an_event_ends_no_wait(newest):
    """NCCL orders the kernels of all streams with one event."""
    assert run(newest, ALONE, "cases.event_recorded_again", ranks=1) == [True]


def test_an_abort_ends_a_kernel(newest):
    run(newest, ALONE, "cases.abort_ends_a_kernel")


@pytest.mark.parametrize("engine", [ALONE, "nccl"])
def test_virtual_hosts_use_their_own_nics(newest, engine, tmp_path):
    if lacking := missing(priorities=False):
        pytest.skip(f"{'; '.join(lacking)}: install pyroute2 and run as root")
    count = 70001
    # The hosts share a name, and NCCL takes the same interfaces for its bootstrap and its data.
    place = 'NCCL_HOSTID=host$GROUP_RANK NCCL_SOCKET_IFNAME==$THESEUS_NICS exec "$@"'
    command = jobs.command_of("cases.sums_and_messages", tmp_path, {"counts": [count]})
    environment = jobs.environment_of(newest, engine, tmp_path, {})
    with Testbed(hosts=2, nics=1, rate=None) as bed:
        bed.launch(["sh", "-c", place, "sh", *command], ranks_per_host=2, environment=environment).wait(120)
        assert all(nic.sent > 4 * count for host in bed.bytes() for nic in host)
    assert jobs.results_in(tmp_path, 4) == [2] * 4
