"""At default settings, a job has the bits, launches and GPU memory of NCCL alone, and survives what NCCL survives."""

import signal

import pytest

from benchmarks.rigs import disturb
from benchmarks.rigs.cluster import STOCK, Cluster
from benchmarks.rigs.training import THESEUS_RUN
from real_nccl.jobs import PATH, run
from real_nccl.test_plugin import share
from real_nccl.test_site_plugins import cluster as cluster


@pytest.mark.usefixtures("cluster")
def test_thirty_communicators_cost_nothing(newest):
    results = []
    with Cluster(newest, hosts=3, ranks_per_host=1, rate=None) as three:
        for launcher in (STOCK, THESEUS_RUN):
            three.start("real_nccl.promise_cases.on_many_communicators", launcher, PATH)
            results.append(three.results())
    assert results[0] == results[1] and all(results[0][0])


def test_memory_is_freed_after_a_capture_in_a_process_with_two_gpus(newest):
    assert run(newest, "nccl", "promise_cases.frees_with_two_gpus", ranks=1) == [[0, 0, 0]]


@pytest.mark.realtime
@pytest.mark.usefixtures("cluster")
def test_healing_needs_no_gpu_memory_and_no_launch(newest):
    """The GPUs are full when the NIC slows down, and later have room that healing could take."""
    with Cluster(newest, hosts=2, ranks_per_host=2, rate="16mbit") as job:
        job.start("real_nccl.promise_cases.sums_with_their_costs", THESEUS_RUN, PATH, own_nics=False)
        job.until(lambda: (0, "summed") in job.lines)
        assert any(0.45 < share(job) < 0.55 for _ in range(10))
        full = [job.folder / f"full{gpu}" for gpu in range(2)]
        for each in full:
            each.touch()
        job.bed.cap(1, 1, 0.25)
        assert any(share(job) < 0.3 for _ in range(15)), job.said()
        for each in full:
            each.unlink()
        assert any(share(job, calls=4) < 0.3 for _ in range(5)), job.said()
        (job.folder / "stop").touch()
        assert [[launches for _, launches, _ in costs] for costs in job.results()] == [[1]] * 4


@pytest.mark.parametrize("kind", ["control dropped", "control rejected"])
def test_calls_go_on_while_the_control_connections_are_cut(cluster, kind):
    def count(words):
        return sum(words in line for _, line in cluster.lines)

    cluster.start("real_nccl.promise_cases.steps_and_then_a_split", THESEUS_RUN, PATH)
    cluster.until(lambda: count("step") > 40)
    cuts = [cluster.bed.start(host, disturb.command_of(kind, 600)) for host in (0, 1)]
    cluster.until(lambda: count("adaptation is paused"))
    steps = count("step")
    cluster.until(lambda: count("step") > steps + 20)
    for cut in cuts:
        cut.send_signal(signal.SIGINT)
    cluster.until(lambda: count("adaptation resumes"))
    (cluster.folder / "stop").touch()
    cluster.results()
    assert (count("adaptation is paused"), count("adaptation resumes")) == (1, 1)


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_a_rank_may_be_later_than_the_limit_for_host_programs(newest, monkeypatch):
    monkeypatch.delenv("THESEUS_INIT_TIMEOUT", raising=False)
    assert run(newest, "nccl", "promise_cases.with_a_late_rank", limit=500, seconds=310) == [[2], [2]]


def warnings_of(cluster, case, launcher):
    cluster.start(f"real_nccl.promise_cases.{case}", launcher, PATH)
    assert cluster.results() == [[4], [4]]
    return [line for _, line in cluster.lines if "theseus: warning" in line]


def test_a_non_blocking_communicator_takes_the_per_thread_stream(cluster):
    assert warnings_of(cluster, "on_the_per_thread_stream", STOCK) == []
    warnings = warnings_of(cluster, "on_the_per_thread_stream", THESEUS_RUN)
    assert sum("per-thread default stream" in line for line in warnings) == 2


@pytest.mark.parametrize(
    ("by_rank", "warnings"),
    [
        ([{}, {"NCCL_ALGO": "^NVLS"}], ["rank 1 has '^nvls'", None]),
        ([{"NCCL_MAX_NCHANNELS": "1"}] * 2, ["may hold only for Theseus's kernels"] * 2),
        ([{}, {"THESEUS_DETERMINISTIC": "tree"}], [None, None]),
    ],
)
def test_a_later_communicator_works_with_settings_of_its_own(newest, by_rank, warnings):
    results = run(newest, "nccl", "promise_cases.with_settings_of_its_own", by_rank=by_rank)
    for (total, said), warning in zip(results, warnings, strict=True):
        assert total == 2 and (warning in said if warning else "theseus: warning" not in said)
