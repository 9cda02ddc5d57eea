"""Limits the time that probes take from the job.

A probe of a slow NIC that the job still uses delays every rank. Where nothing can be avoided, as on an evenly slow
network, the monitor's questions stay open, and it would probe without end.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

from theseus_py.agent.peers.probe import PROBE_BYTES, PROBE_SECONDS
from theseus_py.healing.blame import AnyFlow, Nic, ends_of

BURST_SECONDS = 4.0  # for the probes that find and name a new fault
LASTING_SHARE = 0.01  # of the job's time, beyond those
SEARCH_SECONDS = 12.0  # a search for a cause that lasts longer gets only that share
RESULT_SECONDS = 2.0  # the result of a probe has come by then, if it has one
_NEW_SECONDS = 120.0  # a suspect or a sign of recovery is new after this long without it
_FAR_LOWER = 1 / 3
_IDLE = 0.1  # of a probe's rate; less traffic beside it is not the job's
_LEAST_TRAFFIC = 1e5  # the same in bytes per second, beside a probe that has timed out


class _Bucket:
    """A token bucket of seconds. It can owe one probe."""

    def __init__(self, size: float) -> None:
        self._size, self._full_at = size, 0.0

    def left(self, now: float) -> float:
        return self._size - max(0.0, self._full_at - now) * LASTING_SHARE

    def take(self, now: float, seconds: float) -> None:
        self._set(now, min(self.left(now), max(self.left(now), 0.0) - seconds))

    def give(self, now: float, seconds: float) -> None:
        self._set(now, max(self.left(now), 0.0) + seconds)

    def _set(self, now: float, left: float) -> None:
        self._full_at = now + (self._size - left) / LASTING_SHARE


class ProbeBudget:
    """The caller supplies the time."""

    def __init__(self) -> None:
        self._savings = _Bucket(BURST_SECONDS)
        self._allowance = _Bucket(PROBE_SECONDS)  # what a long search may use of them
        self._search_began = self._searched_at = self._charged_at = -math.inf
        self._worst = 1.0  # the mark that has last begun a search
        self._marked_at = -math.inf  # when there last was one about as low
        self._wanted_at: dict[Nic, float] = {}
        self._running: dict[AnyFlow, tuple[float, bool]] = {}  # when each began, and whether it has a reference
        self._fast_at: dict[tuple[Nic, int | None], float] = {}
        self._marked: Mapping[Nic, float] = {}
        self._unused: set[Nic] = set()
        self._named: set[Nic] = set()
        self._is_concluded = False  # a NIC has been named, or is so no longer, and nothing else was asked since
        self._busy_at: dict[Nic, float] = {}  # the health that a NIC had when its last probe met the job's traffic
        self._was_marked = False  # an end of the last probe that the budget had to afford
        self._last_cost = PROBE_SECONDS / 10  # a low guess, since the first probes may meet a dead NIC
        self._current_cost = 0.0  # of one connection, at the speed that the NICs have now

    def allow(
        self,
        now: float,
        wanted: Sequence[AnyFlow],
        marked: Mapping[Nic, float],
        least: float,
        named: Collection[Nic] = (),
    ) -> list[AnyFlow]:
        """Returns the probes that may begin. Plans leave out the `marked` NICs whose health is below `least`.

        Those are always probed: that costs little, and else a plan would have to try them.
        """
        for flow in [flow for flow, (began, _) in self._running.items() if now - began >= RESULT_SECONDS]:
            self._give_up(now, flow)
        for nic in [nic for nic, left in self._marked.items() if marked.get(nic, 1.0) > left]:
            self.refund(now, nic)
        self._is_concluded |= self._named != set(named)
        self._follow_marks(now, min((left for nic, left in marked.items() if nic not in named), default=1.0))
        self._marked, self._named = dict(marked), set(named)
        self._unused = {nic for nic, left in marked.items() if left < least and self._busy_at.get(nic) != left}
        free = [flow for flow in wanted if self._is_free(flow)]
        if others := [flow for flow in wanted if not self._is_free(flow)]:
            self._follow_search(now, others)
        is_long = now - self._search_began > SEARCH_SECONDS
        left = min(self._savings.left(now), self._allowance.left(now) if is_long else math.inf)
        if left > PROBE_SECONDS:
            return list(wanted)
        if left <= 0 or not all(map(self._is_free, self._running)):
            return free
        # Marked NICs and suspects take turns, so that neither a recovery nor a second fault goes unseen.
        return free + sorted(others, key=lambda flow: self._is_marked(flow) == self._was_marked)[:1]

    def begin(self, now: float, flow: AnyFlow, has_reference: bool, speed: float) -> None:
        """`speed`: the bytes per second that the faster NICs reach now; 0 if unknown."""
        if flow in self._running:
            self._give_up(now, flow)
        # Beside the job's traffic, a probe gets about half of a NIC.
        self._current_cost = min(PROBE_BYTES / speed, PROBE_SECONDS) / 2 if speed > 0 else 0.0
        self._running[flow] = now, has_reference
        if not self._is_free(flow):
            self._was_marked = self._is_marked(flow)

    def finish(self, now: float, flow: AnyFlow, rate: float, others: Sequence[float]) -> None:
        """Takes in a result, in bytes per second: the probe's, and those of other traffic at each of its ends."""
        _, has_reference = self._running.pop(flow, (now, False))
        is_busy = [its > (_IDLE * rate or _LEAST_TRAFFIC) for its in others]
        for nic, its in zip(ends_of(flow), is_busy, strict=True):
            self._busy_at[nic] = self._marked.get(nic, 1.0) if its else 1.0
        if rate > 0:
            self._last_cost = min(PROBE_BYTES, rate * PROBE_SECONDS) / (rate + max(others))
        # A probe can time out behind the job's packets, and has then loaded the NICs as much as the last one.
        if any(is_busy) and not self._is_free(flow):
            connections = 2 if has_reference else 1
            self._charge(now, connections * self._last_cost, 0.0 if rate > 0 else connections * self._current_cost)

    def refund(self, now: float, nic: Nic, way: int | None = None) -> None:
        """A NIC's health has risen, or a probe was fast in one direction. Those that confirm it must not wait."""
        if now - self._fast_at.get((nic, way), -math.inf) > _NEW_SECONDS:
            self._savings.give(now, 2 * PROBE_SECONDS)
            self._prolong_search(now)
        self._fast_at[nic, way] = now

    def _follow_marks(self, now: float, worst: float) -> None:
        """A mark without a name that is far lower than the recent ones is a new fault, and begins a new search."""
        if now - self._marked_at > _NEW_SECONDS:
            self._worst = 1.0
        if worst < _FAR_LOWER * self._worst:
            self._worst, self._search_began = worst, now
        if _FAR_LOWER * worst <= self._worst:
            self._marked_at = now

    def _follow_search(self, now: float, wanted: Sequence[AnyFlow]) -> None:
        """A search ends with a pause or a conclusion, and does not count while its probes cost little."""
        if self._is_concluded and any(self._named.isdisjoint(ends_of(flow)) for flow in wanted):
            self._search_began, self._is_concluded = now, False
        if now - self._searched_at > SEARCH_SECONDS or self._allowance.left(now) > PROBE_SECONDS / 2:
            self._search_began = now
        nics = {nic: now for flow in wanted for nic in ends_of(flow)}
        if any(now - self._wanted_at.get(nic, -math.inf) > _NEW_SECONDS for nic in nics):
            self._prolong_search(now)
        self._searched_at = now
        self._wanted_at |= nics

    def _prolong_search(self, now: float) -> None:
        self._search_began = max(self._search_began, now - SEARCH_SECONDS + RESULT_SECONDS)

    def _give_up(self, now: float, flow: AnyFlow) -> None:
        """A probe with a reference has no result if it times out behind the job's packets, but has delayed the job."""
        if self._running.pop(flow)[1] and not self._is_free(flow):
            self._charge(now, self._last_cost, 2 * self._current_cost)

    def _is_free(self, flow: AnyFlow) -> bool:
        return not self._unused.isdisjoint(ends_of(flow))

    def _is_marked(self, flow: AnyFlow) -> bool:
        return any(nic in self._marked for nic in ends_of(flow))

    def _charge(self, now: float, seconds: float, estimate: float) -> None:
        """The delays of simultaneous probes overlap.

        The last result may be an outlier, or older than the fault, so a probe without one has an `estimate` too. That
        limits only a long search: it is too high while one slow NIC holds back the others.
        """
        passed, self._charged_at = now - self._charged_at, now
        self._savings.take(now, min(seconds, passed))
        self._allowance.take(now, min(max(seconds, estimate), passed))
