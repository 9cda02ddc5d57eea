"""Simulated training graphs: what the paper's examples say, and what no order may change."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytest.importorskip("flowsim._core", reason="the native library is not built: run make build")

from sim.hermod_key import reference_key

from hermod.graph.build import build
from hermod.graph.builtin import builtin_model
from hermod.graph.model import Activity, Kind, Layout, Model, TrainingGraph
from hermod.sim import (
    BYTE_SCHEDULER,
    FAIR,
    HERMOD,
    LINA,
    POLICIES,
    Fabric,
    Policy,
    predict,
    simulate,
    simulate_jobs,
)
from hermod.sim.examples import LINK, case_1, case_2, case_3, coflow, figure_a, figure_c, graph_of
from hermod.sim.fold import LAST, Contender, fold
from hermod.sim.policy import key_of


def names(graph: TrainingGraph, policy: Policy) -> list[str]:
    return [each.name for each in simulate(graph, LINK, policy).finished()]


def test_priority_halves_the_wait_and_costs_nothing() -> None:
    """Figure A: the link never idles, so the last byte leaves at the same moment."""
    assert simulate(figure_a(), LINK, FAIR).finish == pytest.approx([1.28e-3, 3.2e-3])
    assert simulate(figure_a(), LINK, HERMOD).finish == pytest.approx([0.64e-3, 3.2e-3])


def test_the_papers_orders() -> None:
    """Figure C, and the three cases of Figure B."""
    assert names(figure_c(), HERMOD) == ["PP mb1 L5", "EP mb2 L6", "DP L7", "DP L8"]
    for backward in (False, True):
        assert names(case_1(backward), HERMOD) == ["e1", "p1", "e2", "p2"]
    assert names(case_2(), HERMOD) == ["e1", "p1", "e2", "p2", "d8", "d9"]
    assert names(case_3(), HERMOD) == ["d1", "e'", "p'", "d2"]


@pytest.mark.parametrize("graph", [figure_a(), figure_c(), case_1(), case_1(backward=True), case_2(), case_3()])
def test_hermod_delays_no_blocking_coflow(graph: TrainingGraph) -> None:
    """In the worked examples, what gates a computation is done no later than with fair sharing, taken together."""
    gating = [index for index, each in enumerate(graph.activities) if each.kind is not Kind.DP]
    first, fair = simulate(graph, LINK, HERMOD).finish, simulate(graph, LINK, FAIR).finish
    assert sum(first[index] for index in gating) <= sum(fair[index] for index in gating) * (1 + 1e-9)
    assert max(first) <= max(fair) * (1 + 1e-9)


def test_layer_order_is_among_data_parallel_traffic_alone() -> None:
    """ByteScheduler: the first of them shares with all others, the second waits for it."""
    coflows = [coflow("d2", Kind.DP, layer=1), coflow("d1", Kind.DP, layer=0), coflow("e", Kind.EP)]
    assert simulate(graph_of(coflows), LINK, BYTE_SCHEDULER).finish == pytest.approx([3e-3, 2e-3, 2e-3])


def test_expert_traffic_first_in_the_backward_pass_alone() -> None:
    """Lina: pipeline traffic, and the forward pass, share with the rest."""
    coflows = [coflow(kind.value, kind, backward=True) for kind in (Kind.DP, Kind.EP, Kind.PP)]
    assert simulate(graph_of(coflows), LINK, LINA).finish == pytest.approx([3e-3, 1e-3, 3e-3])
    forward = [coflow("d", Kind.DP), coflow("e", Kind.EP)]
    assert simulate(graph_of(forward), LINK, LINA).finish == pytest.approx([2e-3, 2e-3])


SMALL = Model("small", hidden=1024, heads=8, kv_heads=8, head_dim=128, vocabulary=32000, moe=(True,) * 4, experts=8,
              top_k=2, expert_ffn=1024)  # fmt: skip


@pytest.mark.parametrize("policy", POLICIES, ids=lambda policy: policy.name)
@pytest.mark.parametrize("cards", [None, 1])
@pytest.mark.parametrize("by_coflow", [False, True])
def test_representatives_do_what_all_do(policy: Policy, cards: int | None, by_coflow: bool) -> None:
    """One rank of each stage takes exactly as long as the whole cluster, in every computation."""
    layout = Layout(dp=2, pp=2, ep=4, micro_batches=3, sequence=512, gpus_per_server=2, overlap=True)
    fabric = Fabric(rate=5e9, cards=cards, by_coflow=by_coflow)
    whole = simulate(build(SMALL, layout, iterations=2), fabric, policy)
    part = simulate(build(SMALL, layout, iterations=2, representatives=True), fabric, policy)
    assert part.ended == pytest.approx(whole.ended, rel=1e-6)
    assert part.waits() == pytest.approx(whole.waits(), abs=1e-6)


def test_cards_alone_limit_where_packets_take_all_ways() -> None:
    """A fat tree in which each flow is spread over all ways gives the times of a network of cards alone."""
    flows = tuple((rank, (rank + step) % 16, 1e9 * step) for rank in range(16) for step in (1, 5, 6))
    graph = graph_of([Activity(Kind.EP, "e", tuple(range(16)), 0, 0, 0, False, flows=flows)])
    import flowsim

    tree = flowsim.fat_tree(16, 1e9)
    for source, target, size in flows:
        for route in range(tree.routes):
            path = tree.path(source, target, route)
            tree.network.add(flowsim.Flow(path, size / tree.routes, weight=1 / tree.routes))
    assert simulate(graph, Fabric(1e9), FAIR).finish == [pytest.approx(tree.network.run().end)]
    # With one way for each flow, some collide.
    assert simulate(graph, Fabric(1e9, hashed=True), FAIR).finish[0] > 1.01 * tree.network.run().end


coflows = st.lists(
    st.tuples(
        st.sampled_from([Kind.EP, Kind.PP, Kind.DP, Kind.PARAM]),
        st.integers(0, 3),  # micro-batch
        st.integers(0, 5),  # layer
        st.booleans(),
        st.sampled_from([1e6, 2e6, 7e6]),
    ),
    min_size=1,
    max_size=12,
)


@settings(deadline=None, max_examples=50)
@given(coflows, st.sampled_from(POLICIES))
def test_no_order_moves_more_or_fewer_bytes(drawn: list[tuple[Kind, int, int, bool, float]], policy: Policy) -> None:
    """The link is never idle, so all bytes are there after the same time."""
    graph = graph_of(
        [
            coflow(f"c{place}", kind, size, micro_batch=micro_batch, layer=layer, backward=backward)
            for place, (kind, micro_batch, layer, backward, size) in enumerate(drawn)
        ]
    )
    assert max(simulate(graph, LINK, policy).finish) == pytest.approx(sum(each[4] for each in drawn) / LINK.rate)


@given(coflows, st.integers(0, 2))
def test_the_products_key_orders_as_the_reference_does(
    drawn: list[tuple[Kind, int, int, bool, float]], iteration: int
) -> None:
    """Any two coflows, also of neighbouring iterations."""
    made = [
        coflow("c", kind, iteration=iteration + place % 2, micro_batch=micro_batch, layer=layer, backward=backward)
        for place, (kind, micro_batch, layer, backward, _) in enumerate(drawn)
    ]
    for one in made:
        for other in made:
            assert (key_of(one) < key_of(other)) == (reference_key(one) < reference_key(other))


contenders = st.lists(
    st.builds(
        Contender,
        st.sets(st.integers(0, 5), min_size=1, max_size=3).map(tuple),
        st.one_of(st.just(()), st.tuples(st.tuples(st.sampled_from("ab"), st.integers(0, 6)))),
    ),
    max_size=20,
)


@given(contenders)
def test_priorities_keep_the_order_where_coflows_meet(drawn: list[Contender]) -> None:
    priorities = fold(drawn)
    for one, mine in zip(drawn, priorities, strict=True):
        for other, its in zip(drawn, priorities, strict=True):
            meet = set(one.links) & set(other.links) and one.places and other.places
            if meet and one.places[0][0] == other.places[0][0] and one.places[0][1] < other.places[0][1]:
                assert mine < its


def test_more_places_than_priorities() -> None:
    """The last ones share."""
    assert fold([Contender((0,), (("all", place),)) for place in range(300)])[254:] == [254, *[LAST] * 45]


def test_a_pipeline_alone_takes_what_its_stages_take() -> None:
    """1F1B without traffic that anybody waits for: (micro-batches + stages - 1) steps, in closed form."""
    dense = Model("dense", hidden=1024, heads=8, kv_heads=8, head_dim=128, vocabulary=1, moe=(False,) * 4, ffn=4096)
    graph = build(dense, Layout(pp=2, dp=8, micro_batches=4, gpus_per_server=8), iterations=2)
    step = sum(each.seconds for each in graph.activities if each.ranks == (0,) and each.iteration == 0) / 4
    assert predict(graph, Fabric(1e18), FAIR) == pytest.approx(5 * step, rel=1e-3)


def test_waits_and_work_are_all_of_the_time() -> None:
    """What GPUs do not compute, they wait for something."""
    layout = Layout(pp=2, ep=16, micro_batches=4, overlap=True)
    graph = build(builtin_model("qwen1.5-moe-a2.7b"), layout, iterations=2, representatives=True)
    outcome = simulate(graph, Fabric(12.5e9), FAIR)
    computing = sum(each.seconds for each in graph.activities if each.kind is Kind.COMPUTE and each.iteration == 1)
    assert sum(outcome.waits().values()) == pytest.approx(1 - computing / 2 / outcome.iteration, abs=0.02)
    assert outcome.waits()["ep"] > 0


def test_job_levels_go_before_the_order_inside_a_job() -> None:
    """The higher job's data-parallel traffic goes before the lower one's expert traffic; one level shares."""
    jobs = {"low": graph_of([coflow("e", Kind.EP)]), "high": graph_of([coflow("d", Kind.DP), coflow("e", Kind.EP)])}
    outcomes = simulate_jobs(jobs, LINK, HERMOD, lambda now, ended: {"low": 0, "high": 1})
    assert outcomes["high"].finish == pytest.approx([2e-3, 1e-3])
    assert outcomes["low"].finish == pytest.approx([3e-3])
    outcomes = simulate_jobs(jobs, LINK, HERMOD)
    assert outcomes["high"].finish == pytest.approx([3e-3, 2e-3])
    assert outcomes["low"].finish == pytest.approx([2e-3])


def test_what_does_not_fit_is_refused() -> None:
    graph = build(SMALL, Layout(dp=2, ep=4, gpus_per_server=8), representatives=True)
    for fabric, words in ((Fabric(1e9, cards=3), "3 cards"), (Fabric(1e9, hashed=True), "whole graph")):
        with pytest.raises(ValueError, match=words):
            simulate(graph, fabric, FAIR)
    with pytest.raises(ValueError, match="rate"):
        Fabric(0)
