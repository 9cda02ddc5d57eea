"""The training graph of a plan's program: the same computations and coflows in the same order."""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.hermod.moe_plan import Plan, Step
from hermod.graph.model import Activity, Flow, Kind, Layout, Model, TrainingGraph


class _Builder:
    """Lets the stages take their steps in turns, as far as each can go."""

    def __init__(self, plan: Plan, overhead: float) -> None:
        self.plan, self._overhead = plan, overhead
        self.activities: list[Activity] = []
        # Of each rank: what its next computation waits for.
        self._last: list[tuple[int, ...]] = [()] * plan.ranks
        # (iteration, micro-batch, way, receiving rank) -> the coflow that brings it.
        self._arrivals: dict[tuple[int, int, str, int], int] = {}
        # Rank -> its last all-reduce.
        self._all_reduces: dict[int, int] = {}

    def run(self, iterations: int) -> None:
        """Adds whole iterations, and the first micro-batch of the next one."""
        steps = {
            stage: [(each, *step) for each in range(iterations) for step in self.plan.order(stage)]
            + [(iterations, *Step("forward", 0))]
            for stage in range(self.plan.stages)
        }
        while any(steps.values()):
            for stage, left in steps.items():
                while left and self._may(stage, *left[0]):
                    self._take(stage, *left.pop(0))

    def _ranks(self, stage: int) -> list[int]:
        return self.plan.dense_groups()[stage]

    def _may(self, stage: int, iteration: int, way: str, micro_batch: int) -> bool:
        if stage == (0 if way == "forward" else self.plan.stages - 1):
            return True
        return (iteration, micro_batch, way, self._ranks(stage)[0]) in self._arrivals

    def _take(self, stage: int, iteration: int, way: str, micro_batch: int) -> None:
        at = (iteration, micro_batch)
        for rank in self._ranks(stage):
            if (arrival := self._arrivals.get((*at, way, rank))) is not None:
                self._last[rank] += (arrival,)
        numbers = range(stage * self.plan.layers, (stage + 1) * self.plan.layers)
        for layer in numbers if way == "forward" else reversed(numbers):
            if way == "forward":
                self._forward(stage, at, layer)
            else:
                self._backward(stage, at, layer)
        if way == "backward" and self.plan.reduces(micro_batch):
            for rank in self._ranks(stage):
                self._last[rank] += (self._all_reduces[rank],)
        onward = stage + (1 if way == "forward" else -1)
        if 0 <= onward < self.plan.stages:
            for rank in self._ranks(stage):
                peer = self.plan.peer(rank, onward)
                flows = [(rank, peer, float(self.plan.activations))]
                layer = numbers[-1] if way == "forward" else numbers[0]
                sent = self._coflow(Kind.PP, (rank, peer), at, layer, way == "backward", flows, self._last[rank])
                to = (*at, way, peer)
                self._arrivals[to] = sent

    def _forward(self, stage: int, at: tuple[int, int], layer: int) -> None:
        for _ in ("dispatch", "combine"):
            self._compute(stage, at, layer, False)
            self._all_to_all(stage, at, layer, False)

    def _backward(self, stage: int, at: tuple[int, int], layer: int) -> None:
        plan = self.plan
        for size in (plan.expert_gradients, plan.dense_gradients):
            self._all_to_all(stage, at, layer, True)
            self._compute(stage, at, layer, True)
            for group in plan.replica_groups():
                if plan.stage(group[0]) == stage and plan.reduces(at[1]):
                    self._all_reduce(group, size, at, layer)

    def _compute(self, stage: int, at: tuple[int, int], layer: int, backward: bool) -> None:
        seconds = self.plan.seconds / 2 * (2 if backward else 1)
        for rank in self._ranks(stage):
            self._last[rank] = (
                self._add(Kind.COMPUTE, (rank,), at, layer, backward, after=self._last[rank], seconds=seconds),
            )

    def _all_to_all(self, stage: int, at: tuple[int, int], layer: int, backward: bool) -> None:
        for group in self.plan.expert_groups():
            if self.plan.stage(group[0]) == stage:
                after = tuple(index for rank in group for index in self._last[rank])
                flows = _everybody(group, self.plan.all_to_all)
                done = self._coflow(Kind.EP, tuple(group), at, layer, backward, flows, after)
                for rank in group:
                    self._last[rank] = (done,)

    def _all_reduce(self, group: Sequence[int], size: int, at: tuple[int, int], layer: int) -> None:
        after = {index for rank in group for index in self._last[rank]}
        after |= {self._all_reduces[rank] for rank in group if rank in self._all_reduces}
        flows = _everybody(group, 2 * size // len(group))
        done = self._coflow(Kind.DP, tuple(group), at, layer, True, flows, tuple(sorted(after)))
        self._all_reduces |= dict.fromkeys(group, done)

    def _coflow(
        self,
        kind: Kind,
        ranks: tuple[int, ...],
        at: tuple[int, int],
        layer: int,
        backward: bool,
        flows: list[Flow],
        after: tuple[int, ...],
    ) -> int:
        wired = tuple((source, target, size * self._overhead) for source, target, size in flows)
        return self._add(kind, ranks, at, layer, backward, after=after, flows=wired)

    def _add(
        self,
        kind: Kind,
        ranks: tuple[int, ...],
        at: tuple[int, int],
        layer: int,
        backward: bool,
        *,
        after: tuple[int, ...],
        seconds: float = 0.0,
        flows: tuple[Flow, ...] = (),
    ) -> int:
        name = f"{kind.value} {at[0]}.{at[1]} layer {layer} {'backward' if backward else 'forward'}"
        self.activities.append(
            Activity(kind, name, ranks, *at, layer, backward, seconds, flows, after, size=len(ranks))
        )
        return len(self.activities) - 1


def _everybody(group: Sequence[int], size: float) -> list[Flow]:
    return [(source, target, float(size)) for source in group for target in group if source != target]


def graph(plan: Plan, iterations: int = 3, overhead: float = 1.0) -> TrainingGraph:
    """Returns whole iterations and the first micro-batch of the next; every byte of a coflow counts as `overhead`."""
    builder = _Builder(plan, overhead)
    builder.run(iterations)
    layout = Layout(
        dp=plan.replicas,
        pp=plan.stages,
        ep=plan.expert_ranks,
        zero=0,
        micro_batches=plan.micro_batches,
        gpus_per_server=1,
    )
    # The activities carry their own bytes and seconds, so these sizes only describe the graph.
    model = Model(
        "hermod_unchanged",
        hidden=32,
        heads=2,
        kv_heads=2,
        head_dim=16,
        vocabulary=32,
        moe=(True,) * (plan.layers * plan.stages),
        experts=2 * plan.expert_ranks,
        top_k=1,
        expert_ffn=64,
        gated=False,
    )
    return TrainingGraph(tuple(builder.activities), layout, model, iterations=iterations)
