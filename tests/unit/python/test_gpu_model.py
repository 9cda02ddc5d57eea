"""The cost model for GPUs: its calibration, its closed forms against real plans, and the targets of our kernels."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from benchmarks.gpu import gpu_hosts, nccl_calls, references, steady_gains
from benchmarks.gpu import gpu_model as benchmark
from resccl.fabric.option import fabric_named
from theseus_py import _core, gpu_model
from theseus_py.cli import explain
from theseus_py.dtypes import Collective
from theseus_py.gpu_model import H100, NAMED, Code, Gpus, Kernel, Move, Step, kernel_time, predict

KIB, MIB = 1 << 10, 1 << 20
COLLECTIVES = ("AllReduce", "AllGather", "ReduceScatter", "Broadcast", "Reduce", "AllToAll", "Gather", "Scatter")


@pytest.mark.parametrize("known", references.CALIBRATION, ids=lambda known: known.what)
def test_the_model_gives_published_figures(known: references.Known) -> None:
    assert abs(benchmark.compared(known)[1]) <= 25


def test_our_plans_meet_their_targets_in_the_model() -> None:
    assert [each for each in benchmark.Machine(H100, 8, None).results() if not each.met] == []


def test_bandwidth_is_the_bytes_in_flight_over_the_latency() -> None:
    def seconds(unroll: int) -> float:
        return kernel_time(Kernel(Code(unroll=unroll), [Step([Move(MIB, buffers=1)])])).block_seconds

    assert seconds(1) == pytest.approx(MIB / (512 * 16) * 0.27e-6)
    assert seconds(2) == pytest.approx(seconds(1) / 2)
    assert seconds(64) == pytest.approx(MIB / 112e9)  # what an SM can take


def test_a_fence_is_a_round_trip_in_every_step() -> None:
    steps = [Step([Move(16, buffers=1, sends=1)], times=3)]
    without, fenced = (kernel_time(Kernel(Code(send_fences=fences), steps)).seconds for fences in (0, 1))
    assert fenced - without == pytest.approx(3 * 2 * 0.822e-6)


def test_few_thread_blocks_cannot_fill_the_links() -> None:
    few, many = (predict("AllReduce", 256 * MIB, 8, Gpus(max_blocks=blocks)) for blocks in (1, 24))
    assert (few.kernel.blocks, many.kernel.blocks) == (1, 24)
    assert few.time.block_seconds > few.time.link_seconds and many.time.block_seconds < many.time.link_seconds
    assert benchmark.bus_rate("AllReduce", 256 * MIB, 8, few.time.seconds) < 38.7


def test_a_real_plan_has_the_steps_of_its_kernel() -> None:
    kernel = predict("AllReduce", 8 * 24 * 128 * KIB * 5, 8, algorithm="direct").kernel
    piece = 128 * KIB
    assert kernel.steps == [
        Step([Move(piece, buffers=1, sends=1, times=7)]),
        Step([Move(piece, buffers=1, slots=7, copies=1, sends=7)], awaits=True),
        Step([Move(piece, slots=1, copies=1, times=7)], awaits=True),
    ]
    assert (kernel.batches, kernel.link_bytes, kernel.crossing_bytes) == (5, 14 * 24 * piece, 32 * 24 * piece)


def test_uneven_work_shows() -> None:
    """The root of a direct Reduce reads eight buffers and writes one; the others read and send one."""
    assert predict("Reduce", 24 * MIB, 8, algorithm="direct").busiest_over_mean == pytest.approx(9 / (23 / 8))


@pytest.mark.parametrize("collective", COLLECTIVES)
@pytest.mark.parametrize("gpu", ["h100", "a100-pcie"])
def test_the_choice_is_right_for_the_real_plans(collective: str, gpu: str) -> None:
    """`choose` has closed forms. Its prediction is near that of the real plan, and no other is much better."""
    for ranks, size in product((2, 3, 4, 6, 8), (96, 24 * KIB, 384 * KIB, 6 * MIB, 384 * MIB)):
        found = _core.explain(int(Collective.of(collective)), size, ranks, 1, 1, "", NAMED[gpu])
        closed = {name: seconds for name, usable, seconds, _ in found["candidates"] if usable}
        real = {name: predict(collective, size, ranks, NAMED[gpu], name).time.seconds for name in closed}
        case = (ranks, size, found["chosen"], closed, real)
        assert closed[found["chosen"]] == pytest.approx(real[found["chosen"]], rel=0.15), case
        assert real[found["chosen"]] <= 1.1 * min(real.values()), case


def test_the_choice_depends_on_the_links() -> None:
    def chosen(size: int, gpu: str) -> str:
        return predict("AllReduce", size, 8, NAMED[gpu]).algorithm

    assert (chosen(8, "h100"), chosen(MIB, "h100"), chosen(256 * MIB, "a100-pcie")) == ("one_shot", "direct", "ring")


def test_a_topology_file_gives_the_links(tmp_path: Path) -> None:
    def matrix(link: str) -> tuple[Gpus, int]:
        rows = [f"GPU{row}\t" + "\t".join(" X " if row == to else link for to in range(4)) for row in range(4)]
        (tmp_path / "topo.txt").write_text("\n".join(["\t" + "\t".join(f"GPU{to}" for to in range(4)), *rows, ""]))
        return benchmark.gpus_of(tmp_path / "topo.txt", H100)

    assert matrix("NV18") == (Gpus(link_rate=450e9), 4)
    assert not matrix("PIX")[0].nvlink


def test_a_cluster_file_gives_the_speed_of_the_nics(tmp_path: Path) -> None:
    def predicted(speed: str) -> float:
        hosts = f'version = 2\n[[hosts]]\ncount = 4\ngpus = 8\ngpu = "h100"\nnics = 8\nnic_speed = "{speed}"\n'
        (tmp_path / "cluster.toml").write_text(hosts)
        gpus = explain.gpus_of(fabric_named(str(tmp_path / "cluster.toml")))
        found = _core.explain(int(Collective.ALL_REDUCE), 1 << 30, 32, 4, 8, "rail_rings", gpus)
        return next(score for name, _, score, _ in found["candidates"] if name == "rail_rings")

    assert predicted("25Gbit") / predicted("100Gbit") == pytest.approx(4, rel=0.05)


@pytest.mark.parametrize("wrong", [{"ranks": 0}, {"ranks": 1 << 20}, {"gpus": Gpus(max_blocks=0)}, {"size": 1 << 60}])
def test_absurd_requests_are_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="1 to"):
        gpu_model.predict(**{"collective": "AllReduce", "size": 8, "ranks": 2, **wrong})  # type: ignore[arg-type]


def test_the_model_gives_published_figures_between_hosts() -> None:
    assert [each for each in gpu_hosts.judge_model() if not each.met] == []


def test_plans_between_hosts_stay_within_their_budgets() -> None:
    assert [each for each in gpu_hosts.count_plans([2, 10, 256]) if not each.met] == []


def test_small_calls_and_all_to_all_take_short_slots() -> None:
    small = gpu_model.footprint("AllReduce", KIB, 64, 64)
    assert small.blocks == 1
    for each in (small, gpu_model.footprint("AllToAll", 1 << 30, 64, 8)):
        assert each.connections > 10
        assert each.pinned_bytes <= each.connections * 640 * KIB


def test_healing_beats_a_slow_nic_in_the_model() -> None:
    for collective in ("AllReduce", "AllGather", "ReduceScatter"):
        unhealed, healed = (
            predict(collective, 1 << 30, 32, algorithm=algorithm, hosts=4, slow={9: 10}).time.seconds
            for algorithm in ("rail_rings", "")
        )
        assert healed < unhealed / 4


@pytest.mark.parametrize("collective", ["AllGather", "ReduceScatter"])
def test_relays_add_one_hop_to_the_eight_of_two_passes(collective: str) -> None:
    assert predict(collective, 1 << 30, 32, hosts=4, slow={9: 10}).hops == 9


@pytest.mark.parametrize("hosts", [4, 8])
def test_hierarchical_waits_for_the_network_as_often_on_any_number_of_hosts(hosts: int) -> None:
    expected = {"AllGather": 1, "ReduceScatter": 1, "Broadcast": 2, "Reduce": 2, "AllReduce": 4}
    found = {each: predict(each, 2 * MIB, 8 * hosts, algorithm="hierarchical", hosts=hosts) for each in expected}
    assert {name: each.remote_hops for name, each in found.items()} == expected


def test_a_chain_between_hosts_has_the_networks_latency() -> None:
    chain = predict("Broadcast", KIB, 4, algorithm="ring", hosts=4)
    assert (chain.remote_hops, chain.kernel.remote_relays) == (3, 3)


def test_the_protocols_that_the_papers_gains_assume_for_nccl() -> None:
    def protocols(hosts: int, gpus: int) -> list[str]:
        cluster = steady_gains.testbed(hosts, gpus)
        calls = [(each, steady_gains.size_of(each, cluster)) for each in steady_gains.COLLECTIVES]
        return [nccl_calls.chosen_protocol(cluster, *call).name for call in calls]

    assert [protocols(*shape) for shape in steady_gains.PAPER] == [
        ["Simple"] * 3,
        ["Simple", "LL128", "Simple"],
        ["LL128"] * 3,
    ]
