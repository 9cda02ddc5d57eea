"""Limits the time that probes take from the job.

A probe of a slow NIC that the job still uses delays every rank. Where nothing can be avoided, as on an evenly slow
network, the monitor's questions stay open, and it would probe without end.
"""

from __future__ import annotations

from theseus_py.agent.peers.probe import PROBE_BYTES, PROBE_SECONDS

BURST_SECONDS = 4.0  # for the probes that find and name a new fault
LASTING_SHARE = 0.02  # of the job's time, beyond those
_IDLE = 0.1  # of a probe's rate; less traffic beside it is not the job's


def is_busy(rate: float, others: float) -> bool:
    """Whether a probe of this rate has competed with the other traffic on a NIC."""
    return rate > 0 and others > _IDLE * rate


class ProbeBudget:
    """A token bucket of seconds, whose caller supplies the time."""

    def __init__(self) -> None:
        self._full_at = 0.0

    def is_spent(self, now: float) -> bool:
        return self._spent(now) >= BURST_SECONDS

    def is_low(self, now: float) -> bool:
        """Whether it can afford only one probe at a time."""
        return self._spent(now) >= BURST_SECONDS - PROBE_SECONDS

    def charge(self, now: float, rate: float, others: float) -> None:
        """Takes in a probe. Both are bytes per second: its own, and of other traffic on the busier of its NICs."""
        if is_busy(rate, others):
            seconds = min(PROBE_BYTES, rate * PROBE_SECONDS) / (rate + others)
            self._full_at = now + min(self._spent(now) + seconds, BURST_SECONDS + PROBE_SECONDS) / LASTING_SHARE

    def refund(self) -> None:
        """A NIC has recovered, and the probes that confirm it must not wait."""
        self._full_at -= 2 * PROBE_SECONDS / LASTING_SHARE

    def _spent(self, now: float) -> float:
        return max(0.0, self._full_at - now) * LASTING_SHARE
