"""The buffers of one rank of failslow.py, with the inputs and results of `theseus perf`."""

from __future__ import annotations

import numpy as np

from theseus_py.perf.collectives import COLLECTIVES
from theseus_py.perf.values import ELEMENT_TYPES, Array, Problem


class Expected:
    """Collectives are named like the communicator's methods. `count` is the size of the larger buffer, in float32."""

    def __init__(self, rank: int, ranks: int, max_count: int) -> None:
        self._rank, self._ranks = rank, ranks
        self._input = self._problem("all_reduce", max_count).input(rank)

    def _problem(self, collective: str, count: int) -> Problem:
        return Problem(COLLECTIVES[collective], ELEMENT_TYPES["float"], "sum", self._ranks, 0, count)

    def move_input(self, memory: Array) -> None:
        """From now on the input lies there."""
        memory[:] = self._input
        self._input = memory

    def buffers(self, collective: str, count: int, recv: Array) -> tuple[Array, Array]:
        """Returns the input and the reset output, a view of `recv`. A broadcast runs in place on the output."""
        shape = self._problem(collective, count).shape(self._rank)
        output = recv[: shape.receive]
        output[:] = self._input[:count] if collective == "broadcast" and self._rank == 0 else np.nan
        return self._input[: shape.send], output

    def wrong(self, collective: str, count: int, recv: Array) -> int:
        """Returns the number of wrong elements in the output."""
        return self._problem(collective, count).wrong(self._rank, recv)
