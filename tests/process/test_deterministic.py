"""THESEUS_DETERMINISTIC on real ranks: sums have the oracle's bits, and what would change them is refused."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from gpu_machine.system import gpu_settings
from process.pool import Pool
from process.processes import Ranks
from process.test_context import Log

import resccl
from benchmarks.runtime.deterministic import RATE, even, run_job
from benchmarks.runtime.deterministic_rank import Options, values_of
from benchmarks.runtime.order_oracle import fixed_order_sum, tree_sum
from theseus_py import Communicator
from theseus_py.errors import InvalidArgument

MODE = {"THESEUS_DETERMINISTIC": "1"}
SIZES = (1, 1000, 300_000)


@pytest.fixture
def pool() -> Iterator[Pool]:
    made = Pool()
    yield made
    made.close()


@pytest.mark.parametrize(
    ("options", "environment"),
    [
        pytest.param(Options(even(1, 3), sizes=SIZES), {}, id="one host"),
        pytest.param(
            Options([0, 1, 1, 0], members=(3, 1, 2), sizes=(1, 100_000, 1_000_000)),
            gpu_settings(1),
            id="uneven sub-group on GPUs",
        ),
        pytest.param(Options(even(1, 7), sizes=(1, 300_000), order="tree"), {}, id="tree, one host"),
        pytest.param(
            Options([0, 1, 1, 0], sizes=(1, 100_000), order="tree"), gpu_settings(1), id="tree, scattered on GPUs"
        ),
    ],
)
@pytest.mark.slow
def test_every_sum_has_the_bits_of_the_oracle(options: Options, environment: dict[str, str]) -> None:
    outcome = run_job(options, **environment)
    assert outcome.share("fixed", "wrong") == 0
    assert outcome.share("free", "varying") > 1


@pytest.mark.slow
def test_the_bits_stay_through_swaps_and_healing() -> None:
    pytest.importorskip("pysyncobj", reason="agents need pysyncobj: pip install -e .")
    outcome = run_job(Options(even(3, 1), 2, RATE, sizes=(300_000,), swaps=("ring", "multilevel"), heals=True))
    assert outcome.share("fixed", "wrong") == 0
    assert outcome.share("free", "varying") > 1
    assert "swap.ring" in outcome.schedules("free") - outcome.schedules("fixed")
    assert "swap.multilevel" in outcome.schedules("fixed")
    assert any(name.startswith("heal.") for name in outcome.schedules("fixed"))


def plan_of(algorithm: str, *, fixed_order: bool = False) -> bytes:
    return resccl.compile(resccl.built_in(algorithm, "AllReduce", "1x3", fixed_order=fixed_order), "1x3").to_bytes()


def test_a_plan_is_loaded_only_if_it_has_the_order(pool: Pool) -> None:
    inputs = [values_of(rank, "float32") for rank in range(3)]

    def body(communicator: Communicator) -> bytes:
        with pytest.raises(InvalidArgument, match=r"chunk \d adds .* but THESEUS_DETERMINISTIC needs 0\+1\+2"):
            communicator.load_plan(plan_of("ring"))
        data = inputs[communicator.rank].copy()
        communicator.all_reduce(data, plan=communicator.load_plan(plan_of("tree", fixed_order=True)))
        return data.tobytes()

    assert pool.run_with(3, body, MODE) == [fixed_order_sum(inputs, [0] * 3, "float32").tobytes()] * 3


def test_a_plan_is_loaded_only_if_it_has_the_tree_order(pool: Pool) -> None:
    inputs = [values_of(rank, "float32") for rank in range(4)]
    direct = resccl.built_in("direct", "AllReduce", "1x4")
    wrong, right = (resccl.compile(direct, "1x4", tree_order=each).to_bytes() for each in (False, True))

    def body(communicator: Communicator) -> bytes:
        with pytest.raises(InvalidArgument, match=r"THESEUS_DETERMINISTIC=tree needs 0\+1\+\(2\+3\)"):
            communicator.load_plan(wrong)
        data = inputs[communicator.rank].copy()
        communicator.all_reduce(data, plan=communicator.load_plan(right))
        return data.tobytes()

    assert pool.run_with(4, body, {"THESEUS_DETERMINISTIC": "tree"}) == [tree_sum(inputs, "float32").tobytes()] * 4


def test_published_schedules_in_another_order_are_explained(tmp_path: Path) -> None:
    log = Log(tmp_path)
    log.append_plan(plan_of("ring"), name="outside", collective="AllReduce", score="3")
    log.append(kind="schedule", name="built_in", collective="AllReduce", algorithm="ring", score="2")
    log.append_plan(plan_of("direct"), name="right", collective="AllReduce", score="1")
    environment = {**MODE, "THESEUS_JOB_LOG": str(log.path), "THESEUS_ADAPT": "on"}
    with Ranks("control_bodies.explain_once_chosen", 3, environment=environment, name="right") as ranks:
        for report in ranks.wait_for("unusable"):
            assert "but THESEUS_DETERMINISTIC needs 0+1+2" in report["outside"]
            assert "'ring' does not add in the order of THESEUS_DETERMINISTIC" in report["built_in"]


def test_a_forced_algorithm_in_another_order_is_set_aside_with_a_warning() -> None:
    environment = {**MODE, "THESEUS_ALGO": "ring"}
    with Ranks("control_bodies.explain_once_chosen", 3, environment=environment, name="one_shot") as ranks:
        assert all("THESEUS_DETERMINISTIC" in report["ring"] for report in ranks.wait_for("unusable"))
        assert [each.wait_for_end() for each in ranks.all] == [0] * 3
    assert "THESEUS_ALGO=ring is ignored for AllReduce, ReduceScatter, Reduce" in "".join(ranks[0].errors)
