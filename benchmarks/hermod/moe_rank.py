"""One rank of hermod_train.py: `moe_rank.py PLAN`, a JSON object; it does iterations when told.

Expert, pipeline and data parallelism over a real model, small enough for many ranks on few cores. Zeros fill what it
sends up to the sizes of the plan, and a sleep the time that a GPU would compute; what the network takes is real.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

if not __package__:
    # In place of this file's own folder, whose names would hide others.
    sys.path[0] = str(Path(__file__).resolve().parents[2])

import hermod
from benchmarks.healing.nic_control import obey
from benchmarks.hermod.moe_model import LENGTH, SEQUENCES, WIDTH, Ends, Layer, text
from benchmarks.hermod.moe_plan import Plan
from benchmarks.hermod.moe_traffic import Bucket, Experts, Neighbour, Now, Rank, own_group

# Before all that has no tag, and as urgent as any other of its kind.
_FIRST = hermod.coflow(type="ep", iteration=0, micro_batch=0, layer=0)
_SHAPE = (SEQUENCES, LENGTH, WIDTH)


class Training:
    """A stage of the model, and its share of the work."""

    def __init__(self, plan: Plan) -> None:
        torch.set_num_threads(1)
        import theseus_py.torch  # noqa: F401  (registers the backend, also where entry points are not read)

        dist.init_process_group("theseus")
        self._plan, self._rank = plan, dist.get_rank()
        self._stage = plan.stage(self._rank)
        self._order = "fair"
        self._own = Rank(plan, self._tag)
        self._gpu = self._own.gpu
        self._build()
        self._connect()
        self._first = [parameter.data.clone() for parameter in self._parameters()]

    def obey(self, command: dict[str, Any]) -> dict[str, Any]:
        """Trains anew from the first weights; answers with beginnings of iterations, losses and what was waited for."""
        self._order = command["order"]
        plan = self._plan
        hermod.configure(
            micro_batches=plan.micro_batches,
            layers=plan.stages * plan.layers,
            stages=plan.stages,
            order="micro_batch" if self._order == "hermod" else "type",
        )
        self._restart()
        dist.barrier()
        begins, losses, waits, worked = [], [], [], time.process_time()
        for iteration in range(command["count"]):
            self._gpu.waited.clear()
            begins.append(time.monotonic())
            losses.append(self._iterate(iteration))
            waits.append(dict(self._gpu.waited))
        for bucket in self._buckets:
            bucket.load()
        worked = (time.process_time() - worked) / len(begins)
        late, self._gpu.late = self._gpu.late, 0.0
        return {
            "begins": begins,
            "losses": losses,
            "waits": waits,
            "late": late,
            "processor": worked,
            "weights": self._digest(),
        }

    def _build(self) -> None:
        plan, last = self._plan, self._plan.stages - 1
        self._experts = Experts(self._own)
        torch.manual_seed(1 + self._stage)
        self._ends = Ends(self._stage == 0, self._stage == last)
        numbers = range(self._stage * plan.layers, (self._stage + 1) * plan.layers)
        self._layers = [
            Layer(number, plan.expert_ranks, self._experts.exchange, self._gpu, plan.seconds) for number in numbers
        ]
        # Attention began alike on all ranks of the stage; experts differ from place to place.
        torch.manual_seed(100 + self._stage * plan.expert_ranks + self._rank % plan.expert_ranks)
        for layer in self._layers:
            for parameter in layer.experts():
                parameter.data.normal_(std=parameter.shape[1] ** -0.5)

    def _connect(self) -> None:
        """Every layer has groups of its own: works of one group run in order, and layer 1 may overtake layer 2."""
        plan = self._plan
        self._buckets: list[Bucket] = []
        self._of_layer: list[list[Bucket]] = []
        for layer in self._layers:
            experts = layer.experts()
            shared = [each for each in layer.parameters() if all(each is not other for other in experts)]
            if (layer is self._layers[0] and self._stage == 0) or (layer is self._layers[-1] and self._stage > 0):
                shared += self._ends.parameters()
            pair = []
            for groups, size, parameters in (
                (plan.dense_groups(), plan.dense_gradients, shared),
                (plan.replica_groups(), plan.expert_gradients, experts),
            ):
                pair.append(Bucket(self._own, layer.number, own_group(groups), size))
                pair[-1].hold(parameters)
            self._buckets += pair
            self._of_layer.append(pair)
        self._before = self._after = None
        for stage in range(plan.stages - 1):
            places = range(plan.replicas * plan.expert_ranks)
            pairs = [[plan.peer(place, stage), plan.peer(place, stage + 1)] for place in places]
            made = [dist.new_group(pair) for pair in pairs]
            for group, (lower, upper) in zip(made, pairs, strict=True):
                if self._rank == lower:
                    self._after = Neighbour(self._own, upper, group)
                elif self._rank == upper:
                    self._before = Neighbour(self._own, lower, group)

    def _parameters(self) -> Iterator[torch.nn.Parameter]:
        yield from self._ends.parameters()
        for layer in self._layers:
            yield from layer.parameters()

    def _restart(self) -> None:
        for parameter, value in zip(self._parameters(), self._first, strict=True):
            parameter.data.copy_(value)
        for bucket in self._buckets:
            bucket.restart()
        self._data = torch.Generator().manual_seed(self._plan.peer(self._rank, 0) + 2)

    def _iterate(self, iteration: int) -> float:
        """One iteration; returns the mean loss, where the last stage is, else 0."""
        plan = self._plan
        self._texts = [text(self._data) for _ in range(plan.micro_batches)]
        self._under_way: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
        for neighbour in (self._before, self._after):
            if neighbour is not None:
                neighbour.expect(plan.micro_batches, _SHAPE)
        total = 0.0
        for way, micro_batch in plan.order(self._stage):
            self._own.now = Now(iteration, micro_batch, way == "backward")
            if way == "forward":
                total += self._forward(micro_batch)
            else:
                self._backward(micro_batch)
        return total / plan.micro_batches

    def _forward(self, micro_batch: int) -> float:
        words = self._texts[micro_batch]
        if self._before is not None:
            given = self._before.receive(_SHAPE).requires_grad_()
            hidden = given
        for layer, buckets in zip(self._layers, self._of_layer, strict=True):
            for bucket in buckets:
                bucket.load()
            if self._before is None and layer is self._layers[0]:
                hidden = given = self._ends.embed(words[:, :-1])
            hidden = layer(hidden)
        if self._after is not None:
            self._after.send(hidden, self._layers[-1].number)
            self._under_way[micro_batch] = given, hidden
            return 0.0
        loss = self._ends.loss(hidden, words[:, 1:])
        self._under_way[micro_batch] = given, loss
        return float(loss.detach())

    def _backward(self, micro_batch: int) -> None:
        given, result = self._under_way.pop(micro_batch)
        gradient = None if self._after is None else self._after.receive(_SHAPE)
        torch.autograd.backward(result, gradient)
        if self._before is not None:
            assert given.grad is not None
            self._before.send(given.grad, self._layers[0].number)

    def _tag(self, kind: str, now: Now, layer: int) -> AbstractContextManager[Any]:
        if self._order in ("hermod", "type"):
            place: dict[str, Any] = {
                "iteration": now.iteration,
                "micro_batch": now.micro_batch,
                "backward": now.backward,
            }
            return hermod.coflow(type=kind, layer=layer, **place)
        if self._order == "lina" and kind == "ep" and now.backward:
            return _FIRST
        return nullcontext()

    def _digest(self) -> str:
        weights = hashlib.sha256()
        for parameter in self._parameters():
            weights.update(parameter.detach().numpy().tobytes())
        return weights.hexdigest()


if __name__ == "__main__":
    obey(Training(Plan(**json.loads(sys.argv[1]))).obey)
