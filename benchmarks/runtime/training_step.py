"""A rank of training.py. Its arguments: FOLDER ROUNDS WRAPPER..."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import BinaryIO

import torch
import torch.distributed as dist
import torch.testing._internal.distributed.fake_pg  # registers the backend "fake"
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

WIDTH, LAYERS, TOKENS = 512, 4, 16
BACKENDS = ("theseus", "gloo", "fake")
WARM_UP_ROUNDS = 3  # DDP rebuilds its buckets in the second


def new_model() -> nn.Sequential:
    """Returns the same weights each time."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.TransformerEncoderLayer(WIDTH, 8, dropout=0.0) for _ in range(LAYERS)))


class Training:
    """One model under one wrapper and backend."""

    def __init__(self, wrapper: str, group: dist.ProcessGroup) -> None:
        layers = new_model()
        self._model: nn.Module = layers
        if wrapper == "FSDP2":
            mesh = DeviceMesh.from_group(group, "cpu")
            for part in (*layers, layers):
                fully_shard(part, mesh=mesh)
        else:
            self._model = replicated = DistributedDataParallel(layers, process_group=group, init_sync=False)
            if dist.get_backend(group) == "fake":  # its futures have no value
                replicated.register_comm_hook(None, noop_hook)
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=0.01)

    def step(self, batch: torch.Tensor) -> dict[str, float]:
        """Returns the loss, the seconds, and the CPU seconds of all threads."""
        dist.barrier()
        begin, used = time.perf_counter(), time.process_time()
        self._optimizer.zero_grad()
        loss = (self._model(batch) - batch).square().mean()
        loss.backward()
        self._optimizer.step()
        return {"step": time.perf_counter() - begin, "CPU": time.process_time() - used, "loss": loss.item()}


def compare(wrapper: str, groups: dict[str, dist.ProcessGroup], rounds: int) -> dict[str, dict[str, list[float]]]:
    """Fails if the losses of Theseus and gloo differ."""
    os.environ["DDP_DISABLE_COMM_MEM"] = "0" if wrapper == "DDP with shared buckets" else "1"
    trainings = {name: Training(wrapper, group) for name, group in groups.items()}
    times: dict[str, dict[str, list[float]]] = {name: {"step": [], "CPU": []} for name in groups}
    data = torch.Generator().manual_seed(dist.get_rank())
    for number in range(-WARM_UP_ROUNDS, rounds):
        batch = torch.randn(TOKENS, 1, WIDTH, generator=data)
        # Each backend follows each other one equally often, and never itself, whose data would still be cached.
        first, *others = trainings
        steps = {name: trainings[name].step(batch) for name in (first, *others[:: 1 if number % 2 else -1])}
        torch.testing.assert_close(steps["theseus"]["loss"], steps["gloo"]["loss"], rtol=1e-4, atol=0)
        for name, clocks in times.items():
            for clock, seconds in clocks.items():
                seconds += [steps[name][clock]] if number >= 0 else []
    return times


def group_of_all(backend: str) -> dist.ProcessGroup:
    """Returns a new group of all ranks."""
    group = dist.new_group(backend=backend)
    assert isinstance(group, dist.ProcessGroup)
    return group


def in_turns(wrapper: str, rounds: int, own: BinaryIO, other: BinaryIO) -> dict[str, dict[str, list[float]]]:
    """Takes each step after the same rank of another job has taken one. The two pass a byte through named pipes."""
    os.environ["DDP_DISABLE_COMM_MEM"] = "0" if wrapper == "DDP with shared buckets" else "1"
    training, data = None, torch.Generator().manual_seed(dist.get_rank())
    seconds = []
    for _ in range(WARM_UP_ROUNDS + rounds):
        if not own.read(1):
            sys.exit("the other build's job has ended")
        training = training or Training(wrapper, group_of_all("theseus"))
        seconds.append(training.step(torch.randn(TOKENS, 1, WIDTH, generator=data))["step"])
        other.write(b".")
    return {"theseus": {"step": seconds[WARM_UP_ROUNDS:]}}


def take_turns(pipes: Path, job: int, rounds: int, wrappers: list[str]) -> dict[str, dict[str, dict[str, list[float]]]]:
    """Job 0 begins. Both open the pipes in the same order, since each end waits for the other."""
    paths = [pipes / f"{number}-{dist.get_rank()}" for number in (0, 1)]
    with paths[0].open("wb" if job else "rb", 0) as first, paths[1].open("rb" if job else "wb", 0) as second:
        own, other = (second, first) if job else (first, second)
        if job:
            other.write(b".")
        times = {wrapper: in_turns(wrapper, rounds, own, other) for wrapper in wrappers}
        if not job:
            own.read(1)  # or this job's exit would disturb the other's last step
    return times


def main() -> None:
    """Rank 0 writes the times, and the size of the gradients."""
    folder, rank = Path(sys.argv[1]), int(os.environ.get("THESEUS_BENCH_RANK") or os.environ["RANK"])
    torch.set_num_threads(1)
    dist.init_process_group("theseus", init_method=f"file://{folder / 'store'}", rank=rank, world_size=2)
    if job := os.environ.get("THESEUS_BENCH_TURN"):
        times = take_turns(Path(os.environ["THESEUS_BENCH_PIPES"]), int(job), int(sys.argv[2]), sys.argv[3:])
    else:
        groups = {name: group_of_all(name) for name in BACKENDS}
        times = {wrapper: compare(wrapper, groups, int(sys.argv[2])) for wrapper in sys.argv[3:]}
    if rank == 0:
        (folder / "times.json").write_text(json.dumps(times))
        (folder / "bytes").write_text(str(sum(each.nbytes for each in new_model().parameters())))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
