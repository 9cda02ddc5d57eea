"""In which steps a job runs without Hermod, and what their times say about its gain. Pure.

The phases depend on step numbers alone, so all ranks switch together without communicating.
"""

from __future__ import annotations

import random
from typing import NamedTuple

from theseus_common.gain import Gain

__all__ = ["FIRST_STEP", "Trial"]

FIRST_STEP = 10  # earlier ones make connections, compile, and rebuild DDP's buckets
_SETTLING_STEPS = 2  # a program queues its calls ahead of the GPU
#: Lengths and order are drawn, or a job's period or a drift would favour one side in every round.
_MEASURED_STEPS = 6, 10


class _Phase(NamedTuple):
    is_on: bool
    begin: int
    end: int


class Trial:
    """Each round has one phase with Hermod and one of the same length without."""

    def __init__(self, rounds: int) -> None:
        chance = random.Random(0)
        # Each pair of rounds has both orders, since a job may end after any of them.
        firsts = [each for _ in range(0, rounds, 2) for each in chance.sample([True, False], 2)][:rounds]
        self._phases: list[_Phase] = []
        self.last_step = FIRST_STEP
        for first in firsts:
            steps = _SETTLING_STEPS + chance.randint(*_MEASURED_STEPS)
            for is_on in (first, not first):
                self._phases.append(_Phase(is_on, self.last_step, self.last_step + steps))
                self.last_step += steps
        self._ends: dict[int, float] = {}

    def after_step(self, step: int, now: float) -> bool:
        """Notes when a step ended. Returns whether the next one runs with Hermod."""
        self._ends.setdefault(step, now)
        return all(each.is_on for each in self._phases if each.begin <= step < each.end)

    def gain(self) -> Gain | None:
        """Returns the speed with Hermod over that without; None before two rounds are complete."""
        ratios = []
        for pair in zip(self._phases[::2], self._phases[1::2], strict=True):
            off, on = map(self._seconds, sorted(pair))
            if off and on:
                ratios.append(off / on)
        return Gain.of(ratios) if len(ratios) > 1 else None

    def _seconds(self, phase: _Phase) -> float:
        begin, end = self._ends.get(phase.begin + _SETTLING_STEPS), self._ends.get(phase.end)
        return 0.0 if begin is None or end is None else end - begin
