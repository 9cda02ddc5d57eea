"""NCCL 2.28.7 to 2.29.3 have GPU-initiated networking (GIN) only in communicators that use their own RDMA transport."""

import re

import pytest

from benchmarks.rigs.verbs import LIBRARY
from real_nccl.conftest import only_in_full_runs, release_of
from real_nccl.test_default_network import CARRIES, PRELOADED, Hosts, pytestmark  # noqa: F401


@pytest.fixture(params=["2.28.9", *only_in_full_runs("2.29.3")])
def hosts(request, tmp_path):
    with Hosts(release_of(request.param), tmp_path, verbs=True) as made:
        yield made


def observe(hosts, launcher, **arguments):
    """The networks of rank 0's communicators of all ranks, and what the ranks have seen."""
    major, minor, patch = hosts.release.version
    paths = f"{hosts.release.environment(hosts.verdicts)['LD_LIBRARY_PATH']}:{LIBRARY.parent}"
    settings = {"FAKE_GPUS": "2", "FAKE_GPUDIRECT": "1", "NCCL_IB_DISABLE": "0", "NCCL_CUMEM_ENABLE": "1"}
    settings |= {"LD_LIBRARY_PATH": paths, "THESEUS_NET": "verbs", "NCCL_DEBUG_SUBSYS": "INIT,NET"}
    version = major * 10000 + minor * 100 + patch
    hosts.networks_of("gin_cases.sums_beside_gin", settings, launcher, version=version, **arguments)
    made = re.findall(r"Using network (\w+).*? nranks (\d+)", hosts.log, re.S)
    return [network for network, ranks in made if ranks == "4"], hosts.outcomes


def test_a_job_without_gin_gets_only_the_plugin(hosts):
    assert observe(hosts, PRELOADED, uses_gin=False)[0] == ["Theseus"]
    assert hosts.counts(CARRIES) == [1]


@pytest.mark.parametrize("blocking", [1, *only_in_full_runs(0)])
def test_a_job_with_gin_keeps_it_beside_the_plugin(hosts, blocking):
    networks, alone = observe(hosts, [], uses_gin=True, blocking=blocking)
    assert networks == ["IB"]
    assert observe(hosts, PRELOADED, uses_gin=True, blocking=blocking) == (["Theseus", "IB"], alone)
    assert set(re.findall(r"via NET/(\w+)", hosts.log)) == {"Theseus"}
