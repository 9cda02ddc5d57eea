"""The ranks of benchmarks with the traffic of training jobs. A sleep stands for the time that a GPU would compute."""

from __future__ import annotations

import time
from ctypes import byref, c_void_p
from typing import Any

import numpy as np

from benchmarks.rigs.binding import SUM, pointer, size
from benchmarks.rigs.rank import FLOAT32, Rank

# The kinds of traffic of theseusSetCoflow.
NONE, EP, PP, DP = range(4)


class Stage:
    """One of four ranks: two pipeline stages of two ranks, which share the experts and replicate the other weights."""

    def __init__(self, rank: Rank, layers: int, compute: float, tokens: int, gradients: int) -> None:
        self.rank, self.layers, self.compute, self.tagged = rank, layers, compute, False
        self.stage, self.place = divmod(rank.number, 2)
        world = rank.join()
        self.experts, self.replicas, self.pipeline = (
            self._split(world, color) for color in (self.stage, self.stage, self.place)
        )
        self.beside = rank.new_stream()
        self.sent, self.received, self.passed = (rank.on_gpu(np.zeros(tokens, np.float32)) for _ in range(3))
        self.gradients, self.sums = (rank.on_gpu(np.ones(gradients, np.float32)) for _ in range(2))
        self.calls = 0

    def _split(self, world: c_void_p, color: int) -> c_void_p:
        child = c_void_p()
        self.rank.check(self.rank.nccl.ncclCommSplit(world, color, self.rank.number, byref(child), None))
        return child

    def _tag(self, kind: int) -> None:
        assert self.rank.theseus.theseusSetCoflow(-1, -1, kind if self.tagged else NONE, -1, 0) == 0

    def _wait(self, result: int) -> None:
        self.rank.check(result)
        self.rank.driver("cuStreamSynchronize", self.rank.stream)

    def _all_to_all(self) -> None:
        self.calls += 1
        self.sent[:] = self.calls + self.place
        half, nccl = len(self.sent) // 2, self.rank.nccl
        self._tag(EP)
        buffers = pointer(self.sent), pointer(self.received)
        self._wait(nccl.ncclAlltoAll(*buffers, size(half), FLOAT32, self.experts, self.rank.stream))
        assert (self.received == np.repeat([self.calls, self.calls + 1], half)).all()

    def _pass_on(self, sent: int | None = None, received: int | None = None) -> None:
        """Sends and receives the activations, or their gradients, of the micro-batches with these numbers."""
        nccl, count = self.rank.nccl, len(self.passed) // 2
        rest = size(count), FLOAT32, 1 - self.stage, self.pipeline, self.rank.stream
        self._tag(PP)
        self.rank.check(nccl.ncclGroupStart())
        if sent is not None:
            self.passed[:count] = sent
            self.rank.check(nccl.ncclSend(pointer(self.passed), *rest))
        if received is not None:
            self.passed[count:] = -1
            self.rank.check(nccl.ncclRecv(pointer(self.passed[count:]), *rest))
        self._wait(nccl.ncclGroupEnd())
        assert received is None or (self.passed[count:] == received).all()

    def _layers(self, backward: bool) -> None:
        """As under ZeRO-2, each layer's gradients are summed in each micro-batch, beside what follows."""
        for _ in range(self.layers):
            for _ in ("attention, then dispatch", "experts, then combine"):
                time.sleep(self.compute * (2 if backward else 1))
                self._all_to_all()
            if backward:
                self._tag(DP)
                buffers = pointer(self.gradients), pointer(self.sums), size(len(self.sums))
                self.rank.check(self.rank.nccl.ncclAllReduce(*buffers, FLOAT32, SUM, self.replicas, self.beside))

    def iterate(self, micro_batches: int) -> None:
        """1F1B."""
        self.sums[:] = 0
        if self.stage == 0:
            self._layers(False)
        self._pass_on(*((0, None) if self.stage == 0 else (None, 0)))
        for number in range(micro_batches):
            following = number + 1 if number + 1 < micro_batches else None
            if self.stage == 1:
                self._layers(False)
                self._layers(True)
                self._pass_on(number, following)
                continue
            if following is not None:
                self._layers(False)
            self._pass_on(following, number)
            self._layers(True)
        self.rank.synchronize()
        assert (self.sums == 2).all()


def pipeline_and_experts(rank: Rank, repeats: int, micro_batches: int, **plan: Any) -> tuple[list[float], list[float]]:
    """Returns the seconds of iterations without tags and with them, which take turns."""
    stage = Stage(rank, **plan)
    seconds: dict[bool, list[float]] = {False: [], True: []}
    stage.iterate(1)  # connects
    for repeat in range(repeats):
        for stage.tagged in (False, True)[:: 1 - 2 * (repeat % 2)]:
            rank.meet()
            begin = time.monotonic()
            stage.iterate(micro_batches)
            rank.meet()
            seconds[stage.tagged].append(time.monotonic() - begin)
    return seconds[False], seconds[True]
