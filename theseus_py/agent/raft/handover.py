"""Keeps a healed job healed while its agents form a new Raft group.

A new log begins without the monitor's schedules, and ranks that installed it would send over the slow NIC again. So
they keep the old log, whose general schedules suit any communicator, until the monitor has healed the new one.
"""

from __future__ import annotations

from theseus_py import _core

__all__ = ["Handover"]

_LONGEST_SECONDS = 10.0  # the slow NIC may have left with its host, and then nothing is healed


def _is_healed(context: _core.ContextLog | None) -> bool:
    healing = None if context is None else context.find_attribute("healing")
    return healing is not None and any(healing["values"])


class Handover:
    """Says whether the ranks may see the new log. Times are those of time.monotonic."""

    def __init__(self) -> None:
        self._until: float | None = None

    @property
    def withholds(self) -> bool:
        return self._until is not None

    def begin(self, old: _core.ContextLog | None, now: float) -> None:
        """Call it when a log is over."""
        if self.withholds or _is_healed(old):
            self._until = now + _LONGEST_SECONDS

    def ends(self, new: _core.ContextLog | None, now: float) -> bool:
        """Returns True once, when the ranks are to get the new log."""
        if self._until is None or (now < self._until and not _is_healed(new)):
            return False
        self._until = None
        return True
