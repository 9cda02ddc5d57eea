"""NVIDIA's NCCL over the net plugin: two hosts, on TCP and on the emulated libibverbs."""

import re
import uuid
from collections import Counter

import pytest
from abi.binding import library_folder

from benchmarks.rigs.cluster import OVER_PLUGIN, STOCK, Cluster
from benchmarks.rigs.verbs import CUT, SLOW
from benchmarks.rigs.verbs import LIBRARY as VERBS
from benchmarks.verbs.net_harness import REMOTE_ERROR
from real_nccl.jobs import ALONE, PATH, run
from theseus_py.testbed import missing

WRITE, WRITE_WITH_IMMEDIATE = 0, 1
SIGNALLED, INLINE = 2, 8


def settings_of(network, folder):
    settings = {"NCCL_NET_PLUGIN": str(library_folder().resolve() / "libnccl-net-theseus.so"), "NCCL_NET": "Theseus"}
    settings |= {
        "NCCL_DEBUG": "INFO",
        "NCCL_DEBUG_SUBSYS": "INIT,NET,TUNING",
        "NCCL_DEBUG_FILE": str(folder / "log.%p"),
    }
    if network == "tcp":
        return settings | {"THESEUS_NICS": "lo,lo"}
    return settings | {"NCCL_IB_DISABLE": "0", "THESEUS_NET": "verbs", "VERBS_WIRE": uuid.uuid4().hex}


def log_in(folder):
    return "".join(file.read_text() for file in folder.glob("log.*"))


@pytest.mark.sample(4)
@pytest.mark.parametrize("protocol", ["LL", "LL128", "Simple"])
@pytest.mark.parametrize("network", ["tcp", "verbs"])
def test_each_protocol_gives_the_sums(release, network, protocol, tmp_path):
    settings = settings_of(network, tmp_path) | {"NCCL_PROTO": protocol}
    verbs = str(VERBS) if network == "verbs" else None
    assert run(release, ALONE, "over_plugin.sums", hosts=2, settings=settings, verbs=verbs) == [6, 6]
    assert set(re.findall(r"via NET/(\w+/\d)", log_in(tmp_path))) == {"Theseus/0", "Theseus/1"}


@pytest.mark.parametrize("protocol", ["LL128", "Simple"])
def test_a_job_with_gpudirect_outlives_a_nic(newest, protocol, tmp_path):
    settings = settings_of("verbs", tmp_path) | {"NCCL_PROTO": protocol, "NCCL_CUMEM_ENABLE": "1"}
    settings |= {"FAKE_GPUDIRECT": "1", "NCCL_NET_GDR_LEVEL": "SYS", "NCCL_NET_FORCE_FLUSH": "1"}
    flushes = run(newest, ALONE, "over_plugin.sums_while_a_nic_dies", hosts=2, settings=settings, verbs=str(VERBS))
    assert [count > 0 for count in flushes] == [protocol == "Simple"] * 2
    assert "via NET/Theseus/1/GDRDMA" in log_in(tmp_path)


@pytest.mark.sample(1)
@pytest.mark.parametrize("protocol", ["LL", "LL128", "Simple"])
def test_a_host_with_gpudirect_reaches_one_without_rdma(newest, protocol, tmp_path):
    settings = settings_of("verbs", tmp_path) | {"NCCL_PROTO": protocol, "NCCL_CUMEM_ENABLE": "1"}
    settings |= {"FAKE_GPUDIRECT": "1", "NCCL_NET_GDR_LEVEL": "SYS"}
    sums = run(newest, ALONE, "over_plugin.sums_with_rdma_on_one_host", hosts=2, settings=settings, verbs=str(VERBS))
    assert sums == [6, 6]
    assert "/GDRDMA" in log_in(tmp_path)


def on_hgx_hosts(release, function, folder, more, **arguments):
    settings = settings_of("verbs", folder) | {"NCCL_CUMEM_ENABLE": "1", "NCCL_PROTO": "LL128"} | more
    settings = {name: value for name, value in settings.items() if value is not None}
    results = run(release, ALONE, f"over_plugin.{function}", hosts=2, settings=settings, **arguments)
    assert set(re.findall(r"via NET/\w+/\d(/GDRDMA|)", log_in(folder))) == {"/GDRDMA"}
    return results


@pytest.mark.parametrize(
    ("protocol", "far", "corrupts"),
    [
        ("LL128", True, True),
        pytest.param("LL128", False, False, marks=pytest.mark.exhaustive),
        pytest.param("Simple", True, False, marks=pytest.mark.exhaustive),
    ],
)
def test_the_emulator_corrupts_ll128_over_a_far_nic(newest, protocol, far, corrupts, tmp_path):
    """The control of the next test: NCCL's own transport, forced onto a path where it would not choose LL128."""
    settings = {"NCCL_NET": "IB", "NCCL_NET_PLUGIN": "none", "NCCL_PROTO": protocol}
    settings |= {"NCCL_NET_GDR_LEVEL": "SYS", "NCCL_NET_FORCE_FLUSH": "1"}
    for host in on_hgx_hosts(newest, "sums_over_one_nic", tmp_path, settings, far=far):
        assert (host["wrong"] > 0, host["torn"] > 0) == (corrupts, far)


@pytest.mark.parametrize(
    ("protocol", "link", "other_gpu"),
    [
        pytest.param("LL128", SLOW, 0, id="LL128-slow", marks=pytest.mark.realtime),
        pytest.param("LL128", CUT, 0, id="LL128-cut-cable"),
        pytest.param(
            "LL128", SLOW, 1, id="LL128-slow-across-rails", marks=[pytest.mark.realtime, pytest.mark.exhaustive]
        ),
        pytest.param("LL128", CUT, 1, id="LL128-cut-across-rails", marks=pytest.mark.exhaustive),
        pytest.param("Simple", CUT, 0, id="Simple-cut-cable", marks=pytest.mark.exhaustive),
    ],
)
def test_a_detour_keeps_the_sums_right(newest, protocol, link, other_gpu, tmp_path):
    """A far NIC never touches a GPU's memory."""
    hosts = on_hgx_hosts(newest, "sums_on_a_detour", tmp_path, {"NCCL_PROTO": protocol}, link=link, other_gpu=other_gpu)
    assert hosts == [{"wrong": 0, "torn": 0, "far_reads": 0}] * 2


def test_a_dead_card_without_a_safe_detour_ends_the_job(newest, tmp_path):
    settings = {"THESEUS_HEARTBEAT_TIMEOUT": "4", "NCCL_IB_TIMEOUT": "10"}
    assert on_hgx_hosts(newest, "sum_with_a_dead_card", tmp_path, settings) == [[REMOTE_ERROR, 0]] * 2
    assert re.search("WARN.*no NIC can copy.*rxe0_0.*NCCL_IB_HCA", log_in(tmp_path))


def test_nccl_fuses_the_ports_of_a_card(newest, tmp_path):
    for (first, second), wrong in on_hgx_hosts(
        newest, "sums_on_a_card_with_two_ports", tmp_path, {"NCCL_PROTO": "Simple"}
    ):
        assert wrong == 0 < first == pytest.approx(second, rel=0.1)
    assert set(re.findall(r"via NET/(\w+/\d)", log_in(tmp_path))) == {"Theseus/2"}


def traffic_in(trace):
    """What a transport's pairs do for the job. Probes, padding and the format of offers are its own matter.

    So are the pairs' access flags: the plugin allows less.
    """
    pairs = {each["pair"]: each["attributes"] for each in trace if "attributes" in each}
    writes, senders, offers = Counter(), set(), set()

    def attributes(pair):
        return tuple(item for item in pairs[pair].items() if item[0] not in ("access", "inline"))

    for pair, chain in ((each["pair"], each["requests"]) for each in trace if "requests" in each):
        if chain[0]["gpu"] >= 0:
            senders.add(pair)
            writes[pairs[pair]["nic"], tuple((each["opcode"], each["bytes"], each["flags"]) for each in chain)] += 1
        elif chain[-1]["opcode"] == WRITE:
            offers.add((attributes(pair), chain[0]["flags"] & INLINE))
    return {"writes": writes, "senders": sorted(map(attributes, senders)), "offers": offers}


def with_descriptions(writes):
    """The one difference: the plugin follows each part of a split message with 24 bytes that say where it belongs."""
    changed = Counter()
    for (nic, chain), count in writes.items():
        size = chain[0][1]
        described = (WRITE, size, 0), (WRITE_WITH_IMMEDIATE, 24, SIGNALLED)
        changed[nic, described if size > 128 else chain] += count  # these sums have no part as short as a line
    return changed


INFINIBAND = {"VERBS_INFINIBAND": "1"}
TUNED = {"NCCL_IB_SL": "3", "NCCL_IB_TC": "106", "NCCL_IB_TIMEOUT": "18", "NCCL_IB_RETRY_CNT": "6"}
# The settings, and whether they divide a long write into two.
FABRICS = {
    "roce": ({}, False),
    "infiniband": (INFINIBAND, True),
    "ll128": (INFINIBAND | TUNED | {"NCCL_PROTO": "LL128"}, True),
    "static-routing": (INFINIBAND | {"NCCL_IB_ADAPTIVE_ROUTING": "0", "NCCL_IB_ECE_ENABLE": "0"}, False),
    "tuned-roce": (TUNED | {"NCCL_IB_ADAPTIVE_ROUTING": "1", "NCCL_IB_AR_THRESHOLD": "1000"}, True),
    "offers": ({"NCCL_IB_USE_INLINE": "1", "NCCL_IB_FIFO_TC": "192"}, False),
    "three-pairs": ({"NCCL_IB_QPS_PER_CONNECTION": "3"}, False),
    "split": ({"NCCL_IB_QPS_PER_CONNECTION": "3", "NCCL_IB_SPLIT_DATA_ON_QPS": "1"}, False),
    "split-infiniband": (INFINIBAND | {"NCCL_IB_QPS_PER_CONNECTION": "2", "NCCL_IB_SPLIT_DATA_ON_QPS": "1"}, True),
}


@pytest.mark.sample(4)
@pytest.mark.parametrize("fabric", FABRICS)
def test_a_healthy_job_sends_as_over_nccls_own_transport(newest, fabric, tmp_path):
    settings, is_adaptive = FABRICS[fabric]
    hosts = on_hgx_hosts(newest, "traced_sums", tmp_path, {"NCCL_NET": None, "NCCL_PROTO": "Simple"} | settings)
    assert set(re.findall(r"via NET/(\w+)/", log_in(tmp_path))) == {"IB", "Theseus"}
    for host in hosts:
        assert host["Theseus"][0] == host["IB"][0]
        ours, nccls = traffic_in(host["Theseus"][1]), traffic_in(host["IB"][1])
        assert any(chain[0][0] == WRITE for _, chain in nccls["writes"]) == is_adaptive
        if "NCCL_IB_SPLIT_DATA_ON_QPS" in settings:
            nccls["writes"] = with_descriptions(nccls["writes"])
        for part, expected in nccls.items():
            assert expected and ours[part] == expected, part


def share(job, calls=2):
    """Of the second NIC, in the next calls."""
    before, made = job.bed.bytes()[1], job.lines.count((0, "summed"))
    job.until(lambda: job.lines.count((0, "summed")) >= made + calls, limit=60)
    both = zip(before, job.bed.bytes()[1], strict=True)
    carried = [now.sent + now.received - then.sent - then.received for then, now in both]
    return carried[1] / sum(carried)


@pytest.mark.realtime
def test_tcp_on_the_testbed_loads_busy_nics_by_their_speeds(newest):
    if lacking := missing():
        pytest.skip(f"{lacking[0]}: install pyroute2 and run as root")
    with Cluster(newest, 2, 2, "16mbit") as job:
        job.start("real_nccl.over_plugin.sums_until_stopped", OVER_PLUGIN, PATH, own_nics=False)
        for speed in (1, 0.5, 1, 0, 1):
            job.bed.cap(1, 1, speed)
            assert any(abs(share(job, calls=4) - speed / (1 + speed)) < 0.05 for _ in range(15)), speed
        (job.folder / "stop").touch()
        job.results()


@pytest.mark.realtime
def test_verbs_on_the_testbed_leave_a_faulty_nic_and_return(newest, tmp_path):
    """Two hosts with two ranks each. The switch counts the bytes."""
    if lacking := missing():
        pytest.skip(f"{lacking[0]}: install pyroute2 and run as root")
    settings = PATH | settings_of("verbs", tmp_path) | {"NCCL_PROTO": "LL128", "THESEUS_AGENT": "off"}
    with Cluster(newest, 2, 2, "20mbit", verbs=True) as job:
        job.start("real_nccl.over_plugin.sums_on_the_testbed", STOCK, settings, own_nics=False)
        assert any(0.45 < share(job) < 0.55 for _ in range(10))
        for speed in (0.1, 0):
            job.bed.cap(1, 1, speed)
            assert any(share(job) < 0.2 for _ in range(10))
            job.bed.cap(1, 1, 1)
            assert any(share(job) > 0.45 for _ in range(30))
        (job.folder / "stop").touch()
        assert job.results() == [0] * 4, "a far NIC has written to a GPU"
