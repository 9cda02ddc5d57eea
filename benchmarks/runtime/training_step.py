"""A rank of training.py. Its arguments: FOLDER ROUNDS."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

WIDTH, LAYERS, TOKENS = 512, 4, 16


class Stopwatch:
    """Adds up the time of blocking collectives, each from when both ranks have reached it."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def around(self, collective: Callable[..., Any]) -> Callable[..., Any]:
        """Returns the collective with the timing."""

        def timed(*arguments: Any, **options: Any) -> Any:
            dist.barrier()
            begin = time.perf_counter()
            result = collective(*arguments, **options)
            self.seconds += time.perf_counter() - begin
            return result

        return timed


def new_model() -> nn.Sequential:
    """The same on both ranks and for both backends."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.TransformerEncoderLayer(WIDTH, 8, dropout=0.0) for _ in range(LAYERS)))


class Training:
    """One model under one wrapper and backend."""

    def __init__(self, wrapper: str, group: dist.ProcessGroup) -> None:
        self._group = group
        self._stopwatch: Stopwatch | None = None
        layers = new_model()
        self._model: nn.Module = layers
        if wrapper == "DDP":
            replicated = DistributedDataParallel(layers, process_group=group)
            replicated.register_comm_hook(None, lambda state, bucket: self._average(bucket.buffer()))
            self._model = replicated
        else:
            mesh = DeviceMesh.from_group(group, "cpu")
            for part in (*layers, layers):
                fully_shard(part, mesh=mesh)
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=0.01)

    def _average(self, gradients: torch.Tensor) -> torch.futures.Future[torch.Tensor]:
        gradients.div_(self._group.size())
        if self._stopwatch is None:
            work = dist.all_reduce(gradients, group=self._group, async_op=True)
            averaged: torch.futures.Future[torch.Tensor] = work.get_future().then(lambda done: done.value()[0])
            return averaged
        self._stopwatch.around(dist.all_reduce)(gradients, group=self._group)
        averaged = torch.futures.Future()
        averaged.set_result(gradients)
        return averaged

    def step(self, batch: torch.Tensor) -> tuple[float, float]:
        """Returns the seconds and the loss."""
        dist.barrier()
        begin = time.perf_counter()
        self._optimizer.zero_grad()
        loss = (self._model(batch) - batch).square().mean()
        loss.backward()
        self._optimizer.step()
        return time.perf_counter() - begin, loss.item()

    def seconds_in_collectives(self, batch: torch.Tensor) -> float:
        """Of a step in which they do not overlap with computation."""
        self._stopwatch = stopwatch = Stopwatch()
        timed: dict[str, Any] = {
            name: stopwatch.around(getattr(dist, name)) for name in ("all_gather_single", "reduce_scatter_single")
        }
        with mock.patch.multiple(dist, **timed):
            self.step(batch)
        self._stopwatch = None
        return stopwatch.seconds


def compare(wrapper: str, groups: dict[str, dist.ProcessGroup], rounds: int) -> dict[str, dict[str, list[float]]]:
    """Two rounds warm up. Fails if the backends' losses differ."""
    trainings = {name: Training(wrapper, group) for name, group in groups.items()}
    times: dict[str, dict[str, list[float]]] = {name: {"collectives": [], "step": []} for name in groups}
    data = torch.Generator().manual_seed(dist.get_rank())
    for number in range(-2, rounds):
        batch = torch.randn(TOKENS, 1, WIDTH, generator=data)
        losses = []
        for name in sorted(trainings, reverse=number % 2 == 0):
            seconds, loss = trainings[name].step(batch)
            in_collectives = trainings[name].seconds_in_collectives(batch)
            losses.append(loss)
            if number >= 0:
                times[name]["step"].append(seconds)
                times[name]["collectives"].append(in_collectives)
        torch.testing.assert_close(losses[0], losses[1], rtol=1e-4, atol=0)
    return times


def main() -> None:
    """Rank 0 writes the times."""
    folder, rank = Path(sys.argv[1]), int(os.environ["THESEUS_BENCH_RANK"])
    torch.set_num_threads(1)
    dist.init_process_group("theseus", init_method=f"file://{folder / 'store'}", rank=rank, world_size=2)
    groups = {name: dist.new_group(backend=name) for name in ("theseus", "gloo")}
    times = {wrapper: compare(wrapper, groups, int(sys.argv[2])) for wrapper in ("DDP", "FSDP2")}
    if rank == 0:
        (folder / "times.json").write_text(json.dumps(times))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
