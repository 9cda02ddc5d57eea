"""Makes the training graph of a model in a layout."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from math import inf
from typing import NamedTuple

from hermod.graph import sizes
from hermod.graph.layout import check, check_alike, pieces
from hermod.graph.model import Activity, Gpu, Kind, Layout, Model, TrainingGraph
from hermod.graph.schedule import Step, steps_of
from hermod.graph.traffic import Exchange, Traffic

_MAX_ACTIVITIES = 3_000_000
_MAX_FLOWS = 20_000_000

Ready = list[tuple[int, ...]]  # for each worker of a stage: the activities that its next computation waits for


def build(
    model: Model, layout: Layout, gpu: Gpu | None = None, *, iterations: int = 1, representatives: bool = False
) -> TrainingGraph:
    """Returns the graph of whole iterations and of the next one's first forward pass.

    representatives: one rank for each stage, where all are alike (model.py).
    ValueError: the layout is impossible, its ranks are not alike, or the graph would not fit into memory.
    """
    check(model, layout)
    if representatives:
        check_alike(layout)
    gpu = gpu or Gpu()
    if not (0 < gpu.peak_flops < inf and 0 < gpu.efficiency <= 1):
        raise ValueError("a GPU needs a speed above 0 and an efficiency above 0 and up to 1")
    _check_size(model, layout, iterations, representatives)
    builder = _Builder(model, layout, gpu, Traffic(layout, representatives))
    builder.run(iterations)
    return TrainingGraph(tuple(builder.activities), layout, model, gpu, iterations, representatives)


def count_activities(model: Model, layout: Layout, iterations: int = 1, representatives: bool = False) -> int:
    """Returns about how many activities `build` makes, without making them."""
    workers, groups = (1, 1) if representatives else (layout.ep * layout.dp, layout.dp)
    moe = sum(model.moe)
    a_pass = workers * (model.layers + moe + layout.pp * layout.virtual_stages)
    a_pass += 2 * groups * moe * (layout.ep > 1) + model.layers * (layout.zero == 3)
    return a_pass * (2 * layout.micro_batches * iterations + 1)


def _check_size(model: Model, layout: Layout, iterations: int, representatives: bool) -> None:
    way_out = "use fewer micro-batches" if representatives else "build one rank of each stage, or fewer micro-batches"
    if (count := count_activities(model, layout, iterations, representatives)) > _MAX_ACTIVITIES:
        raise ValueError(f"the graph would have {count:,} activities, more than {_MAX_ACTIVITIES:,}: {way_out}")
    if (flows := layout.ranks * layout.ep // (layout.dp if representatives else 1)) > _MAX_FLOWS:
        raise ValueError(f"its all-to-alls would have {flows:,} flows, more than {_MAX_FLOWS:,}: use a smaller ep")


class _Pass(NamedTuple):
    """A step of a stage's schedule, in its iteration."""

    iteration: int
    stage: int
    step: Step

    @property
    def label(self) -> str:
        return f"{'B' if self.step.backward else 'F'}{self.step.micro_batch}"

    @property
    def effort(self) -> int:
        """A backward pass computes gradients of inputs and of parameters: twice the forward pass."""
        return 2 if self.step.backward else 1


class _Builder:
    def __init__(self, model: Model, layout: Layout, gpu: Gpu, traffic: Traffic) -> None:
        self.activities: list[Activity] = []
        self._model = model
        self._layout = layout
        self._gpu = gpu
        self._traffic = traffic
        self._pieces = pieces(model, layout)
        self._workers = [traffic.workers(stage) for stage in range(layout.pp)]
        self._last: list[Ready] = [[()] * len(workers) for workers in self._workers]  # computation: one at a time
        self._layer_start: list[Ready] = [list(last) for last in self._last]
        self._arrived: dict[tuple[int, Step], Ready] = {}
        self._updated: dict[int, int] = {}  # layer -> the coflow that its next forward pass waits for
        tokens = layout.micro_batch_size * layout.sequence
        self._seconds_per_flop = tokens / (gpu.peak_flops * gpu.efficiency * layout.tp)  # of one token
        self._token_bytes = sizes.token_bytes(model, layout)

    def run(self, iterations: int) -> None:
        """Goes through the stages' schedules side by side; a step's input is there before the step."""
        programs: list[deque[tuple[int, tuple[Step, ...]]]] = []
        for stage in range(self._layout.pp):
            steps = steps_of(self._layout, stage)
            program = deque((iteration, turn) for iteration in range(iterations) for turn in steps)
            first = (Step(False, 0, piece) for piece in range(stage, len(self._pieces), self._layout.pp))
            program.extend((iterations, (step,)) for step in first)
            programs.append(program)
        while any(programs):
            moved = False
            for stage, program in enumerate(programs):
                while program and all(self._has_input(program[0][0], step) for step in program[0][1]):
                    iteration, turn = program.popleft()
                    self._take_turns([self._walk(_Pass(iteration, stage, step)) for step in turn])
                    moved = True
            if not moved:
                raise AssertionError("the schedule's stages wait for each other")

    def _take_turns(self, walks: list[Iterator[None]]) -> None:
        while walks:
            walks = [walk for walk in walks if next(walk, walk) is None]

    def _input_of(self, step: Step) -> Step | None:
        """Returns the step whose result this one needs."""
        if not step.backward:
            return Step(False, step.micro_batch, step.piece - 1) if step.piece else None
        if step.piece == len(self._pieces) - 1:
            return Step(False, step.micro_batch, step.piece)
        return Step(True, step.micro_batch, step.piece + 1)

    def _has_input(self, iteration: int, step: Step) -> bool:
        needed = self._input_of(step)
        return needed is None or (iteration, needed) in self._arrived

    def _walk(self, here: _Pass) -> Iterator[None]:
        """Adds a step, and yields after each computation and the coflow that it starts."""
        step = here.step
        needed = self._input_of(step)
        ready: Ready = [()] * len(self._workers[here.stage])
        if needed is not None:
            ready = self._arrived.pop((here.iteration, needed))
        layers: Sequence[int] = self._pieces[step.piece]
        if step.backward and layers[-1] == self._model.layers - 1:
            # Of the head, forward and backward at once.
            ready = self._compute(here, layers[-1], "loss", 3 * sizes.head_flops(self._model), ready)
        for layer in reversed(layers) if step.backward else layers:
            ready = self._needs_parameters(here, layer, ready)
            attention = sizes.attention_flops(self._model, layer, self._layout.sequence) * here.effort
            if not self._model.moe[layer]:
                ready = self._compute(here, layer, "", attention, ready)
            elif step.backward:
                yield from self._experts(here, layer, ready)
                ready = self._compute(here, layer, "", attention, ready)
            else:
                ready = self._compute(here, layer, "", attention, ready)
                yield from self._experts(here, layer, ready)
            if step.backward and step.micro_batch == self._layout.micro_batches - 1:
                self._update(here, layer, ready)
            yield
        self._send(here, layers[0] if step.backward else layers[-1], ready)

    def _experts(self, here: _Pass, layer: int, ready: Ready) -> Iterator[None]:
        """Adds dispatch, experts and combine; `ready` is renewed in place."""
        self._exchange_tokens(here, layer, "dispatch", ready)
        if self._layout.ep > 1:
            yield
        flops = sizes.expert_flops(self._model, layer) * here.effort
        ready[:] = self._compute(here, layer, "experts", flops, ready)
        self._exchange_tokens(here, layer, "combine", ready)
        if here.step.backward and self._layout.ep > 1:
            yield

    def _compute(self, here: _Pass, layer: int, part: str, flops: float, ready: Ready) -> Ready:
        """Adds a computation on each worker of the stage, behind the one before it."""
        step, last = here.step, self._last[here.stage]
        name = f"{here.label} L{layer} {part}".rstrip()
        about = (here.iteration, step.micro_batch, layer, step.backward, flops * self._seconds_per_flop, ())
        for place, ranks in enumerate(self._workers[here.stage]):
            after = tuple(sorted({*last[place], *ready[place]}))
            last[place] = (self._add(Activity(Kind.COMPUTE, name, ranks, *about, after)),)
        return list(last)

    def _exchange_tokens(self, here: _Pass, layer: int, what: str, ready: Ready) -> None:
        if self._layout.ep == 1:
            return
        copies = self._model.top_k * (self._model.expert_hidden or self._model.hidden) / self._model.hidden
        for exchange in self._traffic.expert_exchanges(here.stage, self._token_bytes * copies):
            index = self._coflow(Kind.EP, f"{what} {here.label} L{layer}", exchange, here, layer, ready)
            for place in exchange.workers:
                ready[place] = (index,)

    def _send(self, here: _Pass, layer: int, ready: Ready) -> None:
        """Sends a step's result on. What the last piece gives stays, and its own backward pass takes it."""
        target = here.step.piece + (-1 if here.step.backward else 1)
        if 0 <= target < len(self._pieces):
            name = f"send {here.label} L{layer}"
            exchanges = self._traffic.stage_exchanges(here.stage, target % self._layout.pp, self._token_bytes)
            ready = [(self._coflow(Kind.PP, name, each, here, layer, ready),) for each in exchanges]
        if target >= 0:
            self._arrived[here.iteration, here.step] = ready

    def _needs_parameters(self, here: _Pass, layer: int, ready: Ready) -> Ready:
        """Waits for the parameters that the iteration before has changed; ZeRO-3 gathers them one layer ahead."""
        updated = (self._updated[layer],) if layer in self._updated and not here.step.backward else ()
        if self._layout.zero < 3 or self._layout.dp * self._layout.ep == 1:
            return [each + updated for each in ready] if updated else ready
        ahead, self._layer_start[here.stage] = self._layer_start[here.stage], list(self._last[here.stage])
        exchange = self._replicas(here.stage, layer, self._layout.value_bytes)
        free: Ready = [each + updated for each in ahead]
        gathered = self._coflow(Kind.PARAM, f"gather {here.label} L{layer}", exchange, here, layer, free)
        return [(*each, gathered) for each in ready]

    def _update(self, here: _Pass, layer: int, ready: Ready) -> None:
        """Adds what replicas exchange once a layer's gradients are whole.

        ZeRO 1 and 2 send the same here: gradients of all micro-batches are summed up first, as Megatron does.
        """
        if self._layout.dp * self._layout.ep == 1:
            return
        # An all-reduce is a reduce-scatter and an all-gather of gradients.
        exchange = self._replicas(here.stage, layer, self._layout.gradient_bytes * (2 if self._layout.zero == 0 else 1))
        index = self._coflow(Kind.DP, f"gradients L{layer}", exchange, here, layer, ready)
        if self._layout.zero in (1, 2):
            exchange = self._replicas(here.stage, layer, self._layout.value_bytes)
            after = here._replace(step=here.step._replace(backward=False))
            index = self._coflow(Kind.DP, f"parameters L{layer}", exchange, after, layer, [(index,)] * len(ready))
        self._updated[layer] = index

    def _replicas(self, stage: int, layer: int, value_bytes: int) -> Exchange:
        shared, experts = sizes.held_parameters(self._model, self._layout, layer)
        return self._traffic.replica_exchange(stage, shared * value_bytes, experts * value_bytes)

    def _coflow(self, kind: Kind, name: str, exchange: Exchange, here: _Pass, layer: int, ready: Ready) -> int:
        after = tuple(sorted({index for place in exchange.workers for index in ready[place]}))
        about = (here.iteration, here.step.micro_batch, layer, here.step.backward, 0.0)
        return self._add(
            Activity(kind, name, exchange.ranks, *about, exchange.flows, after, exchange.size, exchange.fan_out)
        )

    def _add(self, activity: Activity) -> int:
        self.activities.append(activity)
        return len(self.activities) - 1
