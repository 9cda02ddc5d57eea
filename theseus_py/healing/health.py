"""Estimates the health of NICs from flow rates. This is a state machine whose caller supplies the time.

Health falls quickly and rises slowly. A NIC is compared with the others over several spans (evidence.py), and is
*marked* while its health is below 1. Health rises after a steady second. Within a second of a change, only a much worse
reading counts. Health is never overestimated: it is rounded down to sixteenths, and a measurement counts only as a
lower bound. An idle NIC keeps its health. A marked NIC that plans avoid is probed; without probes, it is retried after
a backoff.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import BUSY, FULL, Flow, Nic, Observation, Window
from theseus_py.healing.evidence import Evidence, Limits

STEPS = 16  # health is a multiple of 1 / STEPS
# A probe that reaches this fraction in both directions shows a healthy NIC. A smaller loss will show in use.
_PROBE_HEALTHY = 0.85
_PROBE_DEGRADED = 0.2  # probes at or below this fraction mark a NIC that failover avoids
_PROBE_DISCOUNT = 0.9  # discounts a probe below full speed, to allow for bursts
_PROBES = 3  # the number of recent probes that count, per direction
# A NIC is underloaded if it was in this fraction of its windows.
_MOSTLY = 0.75
_MAX_UNDERLOAD_SECONDS = 5.0  # the longest period over which that is evaluated, in seconds
# A NIC must carry this fraction of its capacity for a window to count, and is credited with at most this multiple of
# what it carried, because token buckets let bursts through at any speed.
_MIN_LOAD = 0.1
_BURST = 1.25
# If health falls again this soon after a raise, the raise was a mistake.
_RELAPSE_SECONDS = 10.0


@dataclass(frozen=True)
class Settings:
    """Times are in seconds. A window is the time between two steps, 20 ms by default."""

    limits: Limits = field(default_factory=Limits)
    in_a_row: int = 2  # consecutive windows in which a NIC must be suspected
    min_doubt: float = 0.5  # the minimum suspicion in doubtful cases; longer than a stall from packet loss
    steady_up: float = 1.0  # the period of good windows before health rises
    dwell: float = 1.0  # the minimum time between two changes of one NIC
    windows_up: int = 8  # the minimum number of windows within steady_up
    min_gain: float = 1.25  # the smallest factor worth a raise: each change costs all ranks new plans
    tie_timeout: float = 1.2  # after this, all tied NICs are marked, unless probes clear them
    max_probe_interval: float = 4.0  # the longest interval between probes of a marked NIC
    retry_backoff: float = 5.0  # a marked NIC without evidence is retried after this; doubles with each retry
    max_backoff: float = 300.0
    backoff_factor_in_use: float = 6.0  # multiplies the backoff while plans still use the NIC
    underload_threshold: float = 0.7  # backlog, relative to healthy NICs, below which a NIC is underloaded
    recovery_factor: float = 1.4  # multiplies the health estimate of an underloaded NIC
    blind_recovery: float = 12.0  # after this many recovery backoffs, health is raised without evidence
    trial: float = 4 / STEPS  # the health at a retry: enough for a plan to use the NIC a little


@dataclass(frozen=True)
class HealthChange:
    """The new map, hosts x rails, and the NICs in which it differs from the last one."""

    at: float
    health: tuple[tuple[float, ...], ...]
    changed: tuple[Nic, ...]


@dataclass
class _Nic:
    health: float = 1.0
    changed_at: float = -math.inf
    samples: deque[tuple[float, float]] = field(default_factory=deque)  # (time, health) of windows with evidence
    evidence_at: float = -math.inf
    # Per direction (out, in): when the last probe ended, the interval to the next, and the results since the last
    # change.
    probed_at: list[float] = field(default_factory=lambda: [-math.inf, -math.inf])
    probe_again: list[float] = field(default_factory=lambda: [0.0, 0.0])
    probed: list[deque[float]] = field(default_factory=lambda: [deque(maxlen=_PROBES) for _ in range(2)])
    retry_backoff: float = 0.0
    tied_since: float = math.inf
    underloads: deque[tuple[float, bool]] = field(default_factory=deque)  # (time, whether underloaded) per window
    recovered_at: float = -math.inf  # when health was last raised because of underload
    recovery_backoff: float = 0.0
    suspected: int = 0  # windows in a row
    suspected_since: float = math.inf
    avoided_since: float = math.inf  # by failover, so flows give little evidence
    healthy_at: float = -math.inf  # when a probe last reached full speed


class Monitor:
    """The health of all NICs of a cluster.

    `capacity` is the bytes per second of each NIC, or one number for all. With None, the monitor learns one value from
    the majority of NICs.
    """

    def __init__(
        self,
        hosts: int,
        rails: int,
        capacity: float | NDArray[np.float64] | None = None,
        settings: Settings | None = None,
        *,
        health: Mapping[Nic, float] | None = None,
        usual: float = 0.0,
    ) -> None:
        """`health` and `usual` continue from another monitor. Omitted NICs are healthy; 0 means nothing was learned."""
        self.settings = settings or Settings()
        self._shape = hosts, rails
        given = None if capacity is None else np.zeros((hosts, rails)) + capacity
        self._seen = Evidence(hosts, rails, given, usual, self.settings.limits)
        self._changed_at = -math.inf
        self._inherited = bool(health)
        self._nics = {(host, rail): _Nic() for host in range(hosts) for rail in range(rails)}
        for nic, found in (health or {}).items():
            if nic in self._nics:
                self._nics[nic].health = _rounded_down(found)
        self.probes: tuple[Flow, ...] = ()  # flows to probe, to resolve what the last windows left open

    @property
    def health(self) -> NDArray[np.float64]:
        """Returns the current health map."""
        hosts, rails = self._shape
        return np.array([[self._nics[host, rail].health for rail in range(rails)] for host in range(hosts)])

    @property
    def usual(self) -> float:
        """Returns the learned bytes per second of a NIC; 0 if nothing has been learned."""
        return self._seen.usual

    @property
    def capacity(self) -> NDArray[np.float64]:
        """Returns bytes a second of each NIC, as given or learned so far; 0: nothing seen yet."""
        return self._seen.capacity

    def step(
        self,
        now: float,
        observations: Mapping[Flow | tuple[int, int, int], Observation | tuple[float, ...]],
        probes: Mapping[Flow, float] | None = None,
    ) -> HealthChange | None:
        """Processes the flows since the last step. Returns the new health map if it changed.

        `observations` gives, by (source host, destination host, rail), the bytes per second while backlogged and the
        fraction of time backlogged. Omitted flows were idle. `probes` gives the probes that have ended since the last
        step, as fractions of a healthy NIC's speed.
        """
        if self._inherited:
            self._inherited = False
            for state in self._nics.values():
                state.changed_at = now  # the real time is unknown, so all backoffs restart
        self._seen.add({Flow(*flow): Observation(*seen) for flow, seen in observations.items()}, self.health)
        window = self._seen.steady
        for flow, part in (probes or {}).items():
            self._take_probe(now, flow, part)
        changed = tuple(nic for nic in sorted(self._nics) if self._consider(now, nic, window))
        self.probes = self._wanted_probes(now, window)
        if not changed:
            return None
        self._changed_at = now
        self._seen.forget()
        return HealthChange(now, tuple(map(tuple, self.health.tolist())), changed)

    def _consider(self, now: float, nic: Nic, window: Window) -> bool:
        """Updates one NIC from the windows. Returns whether its health changed."""
        state = self._nics[nic]
        self._note_avoided(now, nic, state)
        tied = nic in window.tied or nic in self._seen.ties
        state.tied_since = min(state.tied_since, now) if tied else math.inf
        if self._suspect(now, nic, state):
            return True
        if state.health == 1.0:
            return False
        self._note_underload(now, nic, window)
        seen = self._evidence(nic, window)
        if seen is not None:
            state.evidence_at = now
            state.samples.append((now, seen))
            while state.samples[0][0] < now - 2.1 * self.settings.steady_up:
                state.samples.popleft()
        ways_up = (self._raise_if_steady, self._raise_if_probed, self._raise_if_underloaded, self._retry)
        return any(way(now, state) for way in ways_up)

    def _suspect(self, now: float, nic: Nic, state: _Nic) -> bool:
        if (shown := self._shown_by_probes(nic, state)) is not None:
            return self._lower(now, state, _rounded_down(shown))
        left = self._seen.suspects.get(nic)
        if left is None and self._loses_tie(now, nic, state):
            left = self._seen.ties[nic]
        state.suspected = 0 if left is None else state.suspected + 1
        state.suspected_since = math.inf if left is None else min(state.suspected_since, now)
        if left is None or state.suspected < self.settings.in_a_row:
            return False
        if self._seen.is_doubtful(nic) and now - state.suspected_since < self.settings.min_doubt:
            return False
        return self._lower(now, state, _rounded_down(left))

    def _note_avoided(self, now: float, nic: Nic, state: _Nic) -> None:
        """Tracks since when failover avoids an unmarked NIC, and keeps only the probes of that period."""
        if state.health < 1.0:
            state.avoided_since = math.inf
        elif nic in self._seen.avoided:
            state.avoided_since = min(state.avoided_since, now)
        elif state.avoided_since < math.inf:
            state.avoided_since = math.inf
            for way in state.probed:
                way.clear()

    def _shown_by_probes(self, nic: Nic, state: _Nic) -> float | None:
        """Returns the probe result of a NIC that failover avoids, if it is very low and contention does not
        explain it.
        """
        if state.avoided_since == math.inf:
            return None
        best = [max(way) for way in state.probed if len(way) > 1]  # one may have lost its first packet
        if not best or min(best) > _PROBE_DEGRADED:
            return None
        carried = max(float(self._seen.fine.moved[way][nic]) for way in range(2))
        return min(best) if carried < max(_PROBE_DEGRADED, 2 * min(best)) else None

    def _loses_tie(self, now: float, nic: Nic, state: _Nic) -> bool:
        """Whether a tied NIC is blamed. After a timeout all are, except those that probes have found healthy."""
        if nic not in self._seen.ties or state.healthy_at >= state.tied_since:
            return False
        rivals = [
            its for other, its in self._nics.items() if other in self._seen.ties and other[1] == nic[1] and other != nic
        ]
        alone = bool(rivals) and all(its.healthy_at >= its.tied_since for its in rivals)
        return alone or now - state.tied_since >= self.settings.tie_timeout

    def _lower(self, now: float, state: _Nic, left: float) -> bool:
        settings = self.settings
        if left >= state.health:
            return False
        if now - state.changed_at < settings.dwell and left > settings.limits.much_worse * state.health:
            return False
        if now - self._changed_at < settings.dwell and left > settings.limits.severe:
            return False  # the ranks are about to switch plans
        if now - state.changed_at > settings.max_backoff / 10:
            state.retry_backoff = state.recovery_backoff = 0.0  # unrelated to the previous fault
        elif now - state.recovered_at < _RELAPSE_SECONDS:
            state.recovery_backoff = min(2 * max(state.recovery_backoff, settings.steady_up), settings.max_backoff)
        return self._set(now, state, left)

    def _take_probe(self, now: float, flow: Flow, part: float) -> None:
        """Attributes a probe to one end if the other end is healthy. Any result postpones a retry."""
        for way, nic in ((0, (flow.src, flow.rail)), (1, (flow.dst, flow.rail))):
            other = (flow[1 - way], flow.rail)
            state = self._nics.get(nic)
            if state is not None and part >= _PROBE_HEALTHY:
                state.healthy_at = now
            watched = state is not None and (state.health < 1.0 or state.avoided_since < math.inf)
            if state is not None and watched and self._nics[other].health == 1.0:
                state.probed[way].append(part)
                state.probed_at[way] = now
                # Probes take bandwidth from the job, so they back off while the result is unchanged.
                is_news = part >= max(self.settings.trial, self.settings.min_gain * state.health)
                again = max(self.settings.steady_up, 2 * state.probe_again[way])
                state.probe_again[way] = 0.0 if is_news else min(again, self.settings.max_probe_interval)

    def _raise_if_probed(self, now: float, state: _Nic) -> bool:
        """Raises health from probes. A probe is a lower bound, so the best of the recent ones counts.

        A result below full speed needs several probes, because a recovering NIC first drains its queue.
        """
        if not all(state.probed):
            return False
        least = min(max(way) for way in state.probed)
        if least >= _PROBE_HEALTHY:
            return self._raise(now, state, 1.0)
        enough = all(len(way) == _PROBES and min(way) >= self.settings.trial for way in state.probed)
        return enough and self._raise(now, state, _PROBE_DISCOUNT * least)

    def _raise(self, now: float, state: _Nic, left: float) -> bool:
        """Raises a NIC's health if the gain is large enough."""
        settings = self.settings
        left = 1.0 if left >= FULL else _rounded_down(left)
        if now - state.changed_at < settings.dwell or left <= state.health:
            return False
        if left < min(1.0, settings.min_gain * state.health):
            return False
        state.retry_backoff = 0.0
        return self._set(now, state, left)

    def _note_underload(self, now: float, nic: Nic, window: Window) -> None:
        """Records whether a marked NIC is underloaded.

        A plan loads it in proportion to its health, so it should be backlogged as long as the others. A much shorter
        backlog means that the NIC is faster than estimated.
        """
        state = self._nics[nic]
        busy = window.busy.max(axis=0)
        healthy = [float(busy[other]) for other, its in self._nics.items() if its.health == 1.0 and busy[other] > 0]
        typical = float(np.median(healthy)) if healthy else 0.0
        if typical < BUSY and nic not in window.avoided:
            return
        # A recovered NIC is backlogged for the fraction `health` of the others' time; a degraded one for all of it.
        part = max(self.settings.underload_threshold, (1 + state.health) / 2)
        underloaded = nic not in window.avoided and bool(busy[nic] < part * typical)
        state.underloads.append((now, underloaded))
        while state.underloads[0][0] < now - 2 * _MAX_UNDERLOAD_SECONDS:
            state.underloads.popleft()

    def _is_underloaded(self, now: float, state: _Nic, seconds: float) -> bool:
        """Whether the NIC was underloaded in most windows of the last `seconds`."""
        recent = [underloaded for at, underloaded in state.underloads if at >= now - seconds]
        covered = bool(recent) and state.underloads[0][0] <= now - 0.9 * seconds
        return covered and len(recent) >= self.settings.windows_up and float(np.mean(recent)) >= _MOSTLY

    def _raise_if_underloaded(self, now: float, state: _Nic) -> bool:
        settings = self.settings
        backoff = max(state.recovery_backoff, settings.steady_up)
        if state.health < settings.trial or now - state.changed_at < backoff:
            return False
        # Plans that spread messages evenly backlog all NICs alike and give no evidence, so eventually raise anyway.
        blind = (
            bool(state.underloads)
            and now - max(state.changed_at, *state.probed_at) >= settings.blind_recovery * backoff
        )
        if not blind and not self._is_underloaded(now, state, min(backoff, _MAX_UNDERLOAD_SECONDS)):
            return False
        state.recovered_at = now
        more = 2.0 if blind else settings.recovery_factor
        return self._set(now, state, min(1.0, max(_rounded_down(more * state.health), state.health + 1 / STEPS)))

    def _evidence(self, nic: Nic, window: Window) -> float | None:
        """Returns a marked NIC's measured speed in the slower direction in use; None without evidence."""
        if nic in window.avoided:
            return None
        ways = [(way, *nic) for way in range(2) if window.moved[way][nic] >= _MIN_LOAD]
        return min((min(float(window.at_least[way]), _BURST * float(window.moved[way])) for way in ways), default=None)

    def _raise_if_steady(self, now: float, state: _Nic) -> bool:
        """Raises health to 1 after one steady period, or to the measured value after two."""
        for periods, least in ((1, FULL), (2, 0.0)):
            since = now - periods * self.settings.steady_up
            recent = [seen for at, seen in state.samples if at >= since]
            if len(recent) < self.settings.windows_up or state.samples[0][0] > since:
                return False
            if (left := float(np.percentile(recent, 10))) >= least and self._raise(now, state, left):
                return True
        return False

    def _retry(self, now: float, state: _Nic) -> bool:
        """Raises the health of a marked NIC that has long given no evidence, so that plans use it more.

        An unused NIC gives no evidence, and neither does one that is never backlogged.
        """
        settings = self.settings
        state.retry_backoff = state.retry_backoff or settings.retry_backoff
        weak = state.health < settings.trial
        backoff = state.retry_backoff if weak else state.retry_backoff * settings.backoff_factor_in_use
        if now - max(state.evidence_at, *state.probed_at, state.changed_at) < backoff:
            return False
        state.retry_backoff = min(2 * state.retry_backoff, settings.max_backoff)
        return self._set(now, state, settings.trial if weak else min(1.0, 2 * state.health))

    def _set(self, now: float, state: _Nic, health: float) -> bool:
        state.health, state.changed_at = health, now
        state.samples.clear()
        for way in state.probed:
            way.clear()
        state.probe_again = [0.0, 0.0]
        state.underloads.clear()
        return True

    def _wanted_probes(self, now: float, window: Window) -> tuple[Flow, ...]:
        """Returns the flows to probe: those of tied NICs, and of marked NICs that are silent or underloaded."""
        hosts, _ = self._shape
        wanted: set[Flow] = set()
        settings = self.settings
        avoided = {nic for nic, state in self._nics.items() if now - state.avoided_since >= settings.steady_up / 4}
        uncertain = avoided | {
            nic
            for nic, state in self._nics.items()
            if state.health < 1.0
            and (
                now - max(state.evidence_at, state.changed_at) >= settings.steady_up
                or self._is_underloaded(now, state, settings.steady_up / 2)
            )
        }
        for host, rail in window.tied | uncertain:
            partners = [
                other
                for other in range(hosts)
                if other != host and (other, rail) not in window.tied and self._nics[other, rail].health == 1.0
            ]
            # Both ends of an avoided flow count as avoided, so prefer partners that are not.
            better = [other for other in partners if (other, rail) not in avoided] or partners
            state = self._nics[host, rail]
            for other in better[:1]:
                for way, flow in enumerate((Flow(host, other, rail), Flow(other, host, rail))):
                    if state.health == 1.0 or now - state.probed_at[way] >= state.probe_again[way]:
                        wanted.add(flow)
        return tuple(sorted(wanted))


def _rounded_down(health: float) -> float:
    return math.floor(min(max(health, 0.0), 1.0) * STEPS) / STEPS
