"""The agents see the calls and the flows of NVIDIA's NCCL through the profiler plugin."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from benchmarks.rigs.cluster import THESEUS, UNDER_THESEUS, WATCHED, Cluster
from real_nccl.jobs import PATH
from real_nccl.site_setup import COLLECTIVES, build_plugins
from theseus_py.testbed import missing

pytestmark = pytest.mark.skipif(bool(missing()), reason="there is no testbed: install pyroute2 and run as root")

COUNT = 1 << 19


@pytest.fixture
def cluster(newest):
    with Cluster(newest, hosts=3, ranks_per_host=2, rate="8mbit") as made:
        yield made


def findings(cluster):
    return (cluster.theseus("diagnose") or {}).get("findings", [])


def culprits(cluster):
    return [(each["kind"], [rank["rank"] for rank in each["ranks"]]) for each in findings(cluster) if each["ranks"]]


@pytest.mark.sample(1)
@pytest.mark.realtime
@pytest.mark.parametrize("beside_the_sites_profiler", [True, False])
def test_diagnose_names_the_cause_under_stock_nccl(cluster, tmp_path, beside_the_sites_profiler):
    site = {"NCCL_PROFILER_PLUGIN": build_plugins(tmp_path / "site.so", 5), "SITE_MASK": str(COLLECTIVES)}
    cluster.start("benchmarks.rigs.loops.sums", WATCHED, site if beside_the_sites_profiler else {}, count=COUNT)
    cluster.until_watched()
    answer = cluster.theseus("diagnose", host=2)
    assert (answer["hosts"], answer["processes"], answer["findings"]) == (3, 6, [])

    (cluster.folder / "pause3").touch()
    (finding,) = cluster.until(lambda: [each for each in findings(cluster) if each["ranks"]])
    last = finding["ranks"][0]["last_call"]
    assert (finding["kind"], finding["ranks"][0]["rank"], finding["waiting"]) == ("not_entered", 3, [0, 1, 2, 4, 5])
    assert (last["kind"], last["count"], last["dtype"]) == ("AllReduce", COUNT, "float32")
    assert last["request"] + 1 == finding["request"]
    (cluster.folder / "pause3").unlink()

    cluster.bed.cap(1, 1, 0.1)
    named = cluster.until(lambda: [each for each in findings(cluster) if each["kind"] == "slow_nic"])
    assert [(each["host"], each["nic"]) for each in named] == [("host1", "eth1")]
    record = Path(cluster.theseus("status")["record"])
    cluster.until(lambda: "NIC eth1 of host host1" in record.read_text())
    samples = [line for line in map(json.loads, record.read_text().splitlines()) if line["kind"] == "sample"]
    assert all(any(each.get(key) for each in samples) for key in ("steps", "waiting", "host_bytes"))
    assert not any(each.get("waited_for") for each in samples), "without PyTorch, kernels are timed only on request"

    cluster.job.processes[4].send_signal(signal.SIGSTOP)
    cluster.until(lambda: culprits(cluster) == [("stopped", [4])])


@pytest.mark.realtime
@pytest.mark.exhaustive
def test_diagnose_sees_the_calls_of_each_release(of_users):
    with Cluster(of_users, hosts=2, ranks_per_host=2, rate="8mbit") as cluster:
        cluster.start("benchmarks.rigs.loops.sums", WATCHED, count=1 << 14)
        cluster.until(lambda: "step 3 took" in cluster.said())
        (cluster.folder / "pause3").touch()
        (finding,) = cluster.until(lambda: [each for each in findings(cluster) if each["ranks"]])
    (culprit,) = finding["ranks"]
    assert (finding["kind"], culprit["rank"], culprit["last_call"]["kind"]) == ("not_entered", 3, "AllReduce")


@pytest.mark.realtime
def test_a_slow_gpu_is_named_under_stock_nccl(newest):
    with Cluster(newest, hosts=1, ranks_per_host=3, rate=None) as cluster:
        cluster.start("benchmarks.rigs.loops.training", WATCHED, {"THESEUS_PROFILER_KERNELS": "1"}, broadcasts=3)
        (cluster.folder / "slow1").write_text("2")
        cluster.until(lambda: "persistently slower" in cluster.said(), 60)
        assert "rank 1 on host host0 is persistently slower" in cluster.said()
        (finding,) = findings(cluster)
    assert (finding["kind"], [each["rank"] for each in finding["ranks"]]) == ("late", [1])
    assert finding["share_waited"] < finding["share_waited_by_others"]


@pytest.mark.realtime
def test_a_slow_gpu_is_named_on_each_release_under_theseus(of_users):
    with Cluster(of_users, hosts=1, ranks_per_host=3, rate=None) as cluster:
        cluster.start("benchmarks.rigs.loops.training", UNDER_THESEUS, {"THESEUS_PROFILER_KERNELS": "on"}, broadcasts=3)
        (cluster.folder / "slow1").write_text("2")
        cluster.until(lambda: "persistently slower" in cluster.said(), 60)
        assert "rank 1 on host host0 is persistently slower" in cluster.said()


@pytest.mark.parametrize("beside_the_sites_profiler", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
def test_stamps_stay_out_of_the_calls_that_they_would_break(of_users, tmp_path, beside_the_sites_profiler):
    """With stamps, NCCL 2.27 fails at the messages of two protocols in one group."""
    with Cluster(of_users, hosts=1, ranks_per_host=4, rate=None) as cluster:
        settings = PATH | {"THESEUS_PROFILER_KERNELS": "on", "NCCL_MAX_P2P_NCHANNELS": "1"}
        if beside_the_sites_profiler:
            settings |= {"NCCL_PROFILER_PLUGIN": build_plugins(tmp_path / "site.so", 4), "SITE_MASK": "0"}
        cluster.start("real_nccl.cases.sums_around_calls_that_take_no_stamps", UNDER_THESEUS, settings)
        cluster.results(120)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("case", "arguments"),
    [
        ("network_cases.sums_in_groups", {"groups": [[0, 1]], "splits": True}),
        ("network_cases.sums_with_a_restart", {}),
        ("cases.groups_over_two_communicators", {}),
        ("cases.abort_ends_a_kernel", {}),
        ("cases.graph_launched_again", {}),
    ],
)
def test_communicators_with_stamps_begin_and_end_as_others(of_users, case, arguments):
    with Cluster(of_users, hosts=2, ranks_per_host=1, rate=None) as cluster:
        cluster.start(f"real_nccl.{case}", UNDER_THESEUS, PATH | {"THESEUS_PROFILER_KERNELS": "on"}, **arguments)
        cluster.results(120)


@pytest.mark.realtime
def test_the_health_of_a_nic_follows_its_cap_under_theseus(cluster):
    """Each rank has one NIC, so NCCL keeps its own transport, and the profiler counts the flows."""
    cluster.start("benchmarks.rigs.loops.sums", UNDER_THESEUS, count=COUNT)
    cluster.until_watched()
    cluster.bed.cap(2, 0, 0.5)
    slow = cluster.until(cluster.slow_nics)
    assert list(slow) == [(2, 0)]
    # A measurement is a lower bound, so on a busy machine the first one can be too low.
    cluster.until(lambda: cluster.slow_nics() == {(2, 0): pytest.approx(0.5, abs=0.19)})
    cluster.bed.cap(2, 0, 1.0)
    cluster.until(lambda: not cluster.slow_nics())


@pytest.mark.realtime
def test_sampled_steps_count_what_the_nic_carries(newest):
    """Sockets stand in for RDMA here, so the steps' times mean nothing."""
    with Cluster(newest, hosts=2, ranks_per_host=1, rate=None) as cluster:
        cluster.start("benchmarks.rigs.loops.sums", UNDER_THESEUS, {"THESEUS_PROFILER_FLOWS": "steps"}, count=1 << 16)

        def counted():
            monitor = (cluster.theseus("status") or {}).get("monitor") or {}
            return sum(moved for host, _, moved, *_ in monitor.get("flows", []) if host.endswith("host1"))

        assert cluster.until(lambda: (moved := counted()) > 10 << 20 and moved) < 1.5 * cluster.bed.bytes()[0][0].sent


def test_a_job_whose_hosts_cannot_meet_goes_on_with_a_warning(newest):
    with Cluster(newest, hosts=2, ranks_per_host=1, rate=None) as cluster:
        cluster.start("real_nccl.cases.sums_and_messages", WATCHED, PATH | {"THESEUS_PROFILER_ROOT": "10.77.255.1"})
        cluster.results()
    assert [rank for rank, line in cluster.lines if "THESEUS_PROFILER_ROOT" in line] == [0]


def test_the_user_hears_of_an_nccl_without_the_interface(release, tmp_path):
    environment = {**os.environ, **release.environment(tmp_path)}
    done = subprocess.run(
        [*THESEUS, "run", "--watch", "true"], env=environment, capture_output=True, text=True, check=True
    )
    assert ("2.21.5" in done.stderr and "2.27 or newer" in done.stderr) == (release.version < (2, 27))
