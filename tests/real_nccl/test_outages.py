"""Fixed scenes that NCCL's own transports survive, and so must the net plugin. tests/unit/rdma_paths draws more."""

import time

import pytest

from benchmarks.rigs.cluster import OVER_PLUGIN, STOCK, Cluster
from real_nccl.jobs import PATH
from theseus_py.testbed import missing

pytestmark = [
    pytest.mark.skipif(bool(missing()), reason="there is no testbed: install pyroute2 and run as root"),
    pytest.mark.exhaustive,
]
both_transports = pytest.mark.parametrize("launcher", [STOCK, OVER_PLUGIN], ids=["nccl", "plugin"])
both_networks = pytest.mark.parametrize("verbs", [False, True], ids=["tcp", "verbs"])


class Hosts(Cluster):
    """Two hosts with one rank and two NICs each."""

    def __init__(self, release, verbs):
        super().__init__(release, hosts=2, ranks_per_host=2, rate="200Mbit", verbs=verbs)
        self.verbs, self.ranks_per_host, self.ranks = verbs, 1, 2

    def run(self, case, launcher, settings=None, **arguments):
        network = {"NCCL_SOCKET_IFNAME": "=mgmt0"} if self.verbs else {}
        settings = PATH | network | {"NCCL_DEBUG": "INFO"} | (settings or {})
        self.start(f"real_nccl.outage_cases.{case}", launcher, settings, False, verbs=self.verbs, **arguments)
        name = "Theseus" if launcher else "IB" if self.verbs else "Socket"
        self.await_lines(f"Using network {name}", 2)

    def count(self, words):
        return sum(words in line for _, line in self.lines)

    def await_lines(self, words, count):
        self.until(lambda: self.count(words) >= count)

    def goes_on(self):
        self.job.pump(0.5)
        self.await_lines("summed", self.count("summed") + 10)

    def set_nics(self, up):
        for nic in range(2):
            self.set_link(1, nic, up)

    def cut_management(self):
        assert self.bed.start(1, ["ip", "link", "set", "mgmt0", "down"]).wait(60) == 0


@both_transports
@both_networks
@pytest.mark.parametrize("management_fails", ["before", "during", "never"])
def test_a_job_goes_on_after_a_flap(newest, launcher, verbs, management_fails):
    with Hosts(newest, verbs) as hosts:
        hosts.run("sums", launcher)
        hosts.goes_on()
        if management_fails == "before":
            hosts.cut_management()
        hosts.set_nics(False)
        time.sleep(1)
        if management_fails == "during":
            hosts.cut_management()
        time.sleep(2)
        hosts.set_nics(True)
        hosts.goes_on()


@both_transports
@pytest.mark.parametrize("ending", ["destroy", "exit"])
def test_the_last_send_arrives_after_an_outage(newest, launcher, ending):
    with Hosts(newest, verbs=False) as hosts:
        hosts.run("last_broadcast", launcher, {"NCCL_RUNTIME_CONNECT": "0"}, ending=ending)
        hosts.await_lines("awaits go", 2)
        time.sleep(1)
        hosts.set_nics(False)
        (hosts.folder / "go").touch()
        time.sleep(7)
        hosts.set_nics(True)
        hosts.results()
        assert hosts.count("has {7.0}") == 2


@both_transports
@both_networks
def test_an_abort_ends_without_the_lost_host(newest, launcher, verbs):
    with Hosts(newest, verbs) as hosts:
        hosts.run("aborts", launcher)
        hosts.await_lines("awaits go", 2)
        hosts.set_nics(False)
        (hosts.folder / "go").touch()
        hosts.results()


@both_networks
def test_a_communicator_holds_about_as_many_descriptors(newest, verbs):
    counts = []
    with Hosts(newest, verbs) as hosts:
        for launcher in (STOCK, OVER_PLUGIN):
            hosts.run("counts_descriptors", launcher, {"NCCL_MIN_NCHANNELS": "8", "NCCL_MAX_NCHANNELS": "8"})
            counts.append(max(hosts.results()))
    assert counts[1] <= 1.25 * counts[0]
