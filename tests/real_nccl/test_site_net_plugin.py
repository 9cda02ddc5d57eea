"""NVIDIA's NCCL over a site's net plugin that ours wraps, and over its own transport where ours declines."""

import re

import pytest
from site_plugin.build import build_sockets

from benchmarks.rigs.cluster import UNDER_THESEUS, Cluster
from real_nccl.jobs import ALONE, PATH, run
from real_nccl.test_plugin import log_in, settings_of
from theseus_py.testbed import missing


def networks_used(release, folder, more):
    settings = {name: value for name, value in settings_of("tcp", folder).items() if name != "NCCL_NET"}
    assert run(release, ALONE, "cases.sums_and_messages", hosts=2, settings=settings | more) == [6, 6]
    return set(re.findall(r"via NET/(\w+)", log_in(folder)))


@pytest.mark.sample(1)
def test_nccl_takes_its_own_transport_when_ours_declines(release, tmp_path):
    assert networks_used(release, tmp_path, {"NCCL_SOCKET_NTHREADS": "2"}) == {"Socket"}
    assert "NCCL's own transport runs" in log_in(tmp_path)


@pytest.mark.sample(1)
def test_nccl_takes_the_wrapper_in_the_sites_version(release, tmp_path):
    site = {"THESEUS_NET_PLUGIN_NEXT": build_sockets(tmp_path / "site.so", 8), "SITE_NICS": "lo"}
    assert networks_used(release, tmp_path, site) == {"Sockets"}
    assert "using the site's plugin Sockets" in log_in(tmp_path)


@pytest.mark.realtime
def test_a_job_on_the_sites_plugin_avoids_a_slow_nic(newest, tmp_path):
    if missing():
        pytest.skip(f"{missing()[0]}: install pyroute2 and run as root")

    def share_of_first_nic():
        def sums():
            return sum(rank == 0 and "summed" in line for rank, line in cluster.lines)

        wanted, before = sums() + 2, cluster.bed.bytes()[0]
        cluster.until(lambda: sums() >= wanted)
        sent = [now.sent - then.sent for now, then in zip(cluster.bed.bytes()[0], before, strict=True)]
        return sent[0] / sum(sent)

    with Cluster(newest, hosts=2, ranks_per_host=2, rate="20Mbit") as cluster:
        settings = {"NCCL_NET_PLUGIN": build_sockets(tmp_path / "site.so", 12), "NCCL_NET": "Sockets"}
        settings |= {"SITE_NICS": ",".join(cluster.bed.shape.interfaces()), "NCCL_PROTO": "Simple"}
        settings |= {"NCCL_SOCKET_IFNAME": "=mgmt0", "THESEUS_AGENT": "off"}
        cluster.start(
            "site_plugin.ranks.sums_until_stopped",
            UNDER_THESEUS,
            PATH | settings,
            own_nics=False,
            stop=str(tmp_path / "stop"),
        )
        cluster.until(lambda: 0.4 < share_of_first_nic() < 0.6)
        cluster.bed.cap(0, 0, 0.1)
        cluster.until(lambda: share_of_first_nic() < 0.25)
        cluster.bed.cap(0, 0, 1)
        cluster.until(lambda: share_of_first_nic() > 0.4)
        (tmp_path / "stop").touch()
        cluster.results()
