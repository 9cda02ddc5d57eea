"""What LEVELLER and Hermod do for the job, from its processes to its record. Pure."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from theseus_common.gain import Gain
from theseus_py.agent.recording.messages import Priority
from theseus_py.agent.recording.samples import Budget
from theseus_py.record import Priorities

__all__ = ["PriorityTotals", "joint_priority"]

_WRITE_SECONDS = 10.0


def _best(*gains: Gain | None) -> Gain | None:
    """A job that restarts compares again, and may get through fewer rounds."""
    return max(filter(None, gains), key=lambda each: each.rounds, default=None)


def joint_priority(given: Iterable[Priority | None]) -> Priority:
    """Returns that of several processes or hosts. The lowest level counts, since the others wait for that part."""
    parts = [each for each in given if each is not None]
    lowest = min((each for each in parts if each.is_ranked), key=lambda each: each.level, default=Priority())
    gain = _best(*(each.hermod_gain for each in parts))
    return Priority(lowest.level, lowest.levels, any(each.hermod for each in parts), gain)


class PriorityTotals:
    """Levels change every few steps, so the record has the time at the top instead of each change."""

    def __init__(self) -> None:
        self.written = self._totals = Priorities(0.0)
        self._budget = Budget(100, 1 / 300)

    def hear(self, line: Priorities) -> None:
        self.written = self._totals = line

    def add(self, time: float, seconds: float, now: Priority) -> None:
        """Counts the last `seconds` with the job's present priority."""
        old = self._totals
        self._totals = Priorities(
            time,
            round(old.ranked_seconds + seconds * now.is_ranked, 3),
            round(old.top_seconds + seconds * (now.is_ranked and not now.is_below_top), 3),
            old.hermod or now.hermod,
            _best(old.hermod_gain, now.hermod_gain),
        )

    def lines(self, *, is_last: bool = False) -> list[Priorities]:
        """Returns the totals if they have changed and are due."""
        new, old = self._totals, self.written
        if new == msgspec.structs.replace(old, time=new.time):
            return []
        is_urgent = is_last or (new.hermod, new.hermod_gain) != (old.hermod, old.hermod_gain)
        is_due = is_urgent or (new.time >= old.time + _WRITE_SECONDS and self._budget.spend(new.time, 1))
        return [new] if is_due else []
