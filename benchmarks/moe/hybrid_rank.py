"""One rank of hybrid.py: `hybrid_rank.py theseus|gloo`; it runs iterations when told.

All communication goes through torch.distributed, and a sleep stands for the time that a GPU would compute.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

if not __package__:
    # In place of this file's own folder, whose names would hide others.
    sys.path[0] = str(Path(__file__).resolve().parents[2])

from benchmarks.healing.nic_control import obey
from benchmarks.moe import iteration
from benchmarks.moe.iteration import AllReduce, AllToAll, Compute, Operation, Receive, Send, Workload


def _message(sender: int, number: int, size: int) -> torch.Tensor:
    """Small whole numbers, so that sums are exact."""
    return ((torch.arange(size // 4, dtype=torch.int32) + 7 * sender + number) % 1021).float()


class HybridRank:
    """The three groups of a rank, and the tensors of its operations: what it sends, and where it receives."""

    def __init__(self, backend: str) -> None:
        torch.set_num_threads(1)
        if backend == "theseus":
            import theseus_py.torch  # noqa: F401  (registers the backend, also where entry points are not read)
        dist.init_process_group(backend)
        self._rank = dist.get_rank()
        self._data = self._own_group(iteration.DATA_GROUPS)
        self._experts = self._own_group(iteration.EXPERT_GROUPS)
        self._pipeline = self._own_group(iteration.PIPELINE_GROUPS)
        self._expert_ranks = iteration.group_of(self._rank, iteration.EXPERT_GROUPS)
        self._place = self._expert_ranks.index(self._rank)
        self._peer = iteration.other_in(self._rank, iteration.PIPELINE_GROUPS)
        self._operations = iteration.operations(Workload(), self._rank)
        self._tensors = {operation: self._make_tensors(operation) for operation in set(self._operations)}
        receives = [operation for operation in self._operations if isinstance(operation, Receive)]
        self._activations = [torch.empty_like(self._tensors[operation][1]) for operation in receives]

    def _own_group(self, groups: Sequence[list[int]]) -> Any:
        made = [dist.new_group(ranks) for ranks in groups]
        return made[groups.index(iteration.group_of(self._rank, groups))]

    def _make_tensors(self, operation: Operation) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Returns the input, the output and the expected output."""
        sent = expected = torch.empty(0)
        match operation:
            case Send(size):
                sent = _message(self._rank, 0, size)
            case Receive(size):
                expected = _message(self._peer, 0, size)
            case AllToAll(sizes):
                sent = torch.cat([_message(self._rank, to, size) for to, size in enumerate(sizes[self._place])])
                senders = zip(self._expert_ranks, sizes, strict=True)
                expected = torch.cat([_message(sender, self._place, row[self._place]) for sender, row in senders])
            case AllReduce(size):
                sent = _message(self._rank, 0, size)
                ranks = iteration.group_of(self._rank, iteration.DATA_GROUPS)
                expected = torch.stack([_message(rank, 0, size) for rank in ranks]).sum(0)
        return sent, torch.empty_like(expected), expected

    def obey(self, command: dict[str, Any]) -> dict[str, Any]:
        """Runs an iteration, and answers with when it began and ended, and the number of wrong tensors."""
        results = [(each, self._tensors[Receive(Workload.activations)][2]) for each in self._activations]
        for operation, (sent, output, expected) in self._tensors.items():
            if isinstance(operation, AllToAll | AllReduce):
                results.append((output, expected))
            output.copy_(sent) if isinstance(operation, AllReduce) else output.fill_(-1)
        for tensor in self._activations:
            tensor.fill_(-1)
        dist.barrier()
        begin = time.monotonic()
        self._iterate()
        end = time.monotonic()
        dist.barrier()  # checking takes the cores that slower ranks still need
        return {"begin": begin, "end": end, "wrong": sum(not torch.equal(*pair) for pair in results)}

    def _iterate(self) -> None:
        receives: list[Any] = [dist.irecv(tensor, self._peer, self._pipeline) for tensor in self._activations]
        sends: list[Any] = []
        for operation in self._operations:
            sent, output, _ = self._tensors[operation]
            match operation:
                case Compute(seconds):
                    time.sleep(seconds)
                case Send():
                    sends.append(dist.isend(sent, self._peer, self._pipeline))
                case Receive():
                    receives.pop(0).wait()
                case AllToAll(sizes):
                    splits = [row[self._place] // 4 for row in sizes], [size // 4 for size in sizes[self._place]]
                    dist.all_to_all_single(output, sent, *splits, group=self._experts)
                case AllReduce():
                    dist.all_reduce(output, group=self._data)
        for work in sends:
            work.wait()


if __name__ == "__main__":
    obey(HybridRank(sys.argv[1]).obey)
