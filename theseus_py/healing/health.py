"""Estimates the health of NICs from the hosts' verdicts. This is a state machine whose caller supplies the time.

Health falls quickly and rises slowly. A NIC is compared with the others over several spans (evidence.py), and is
*marked* while its health is below 1. Health rises after a steady second. Within a second of a change, only a much worse
reading counts. Health is never overestimated: it is rounded down, and a measurement counts only as a
lower bound. An idle NIC keeps its health. A marked NIC that plans avoid is probed; without probes, it is retried after
a backoff.

A rank that is stopped or starved slows the flows of its NICs too. Where probes are available, they therefore
confirm every suspicion: the agents send them without the ranks. So do a slow peer and a congested trunk. Unless a
NIC explains all slow flows, it is therefore marked only when it has been slow with several partners (causes.py).
"""

from __future__ import annotations

import math
import statistics
from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import BUSY, FULL, AnyFlow, Indices, Nic, Observation, Window, ends_of, flow_between
from theseus_py.healing.causes import Cause, Causes
from theseus_py.healing.evidence import Evidence
from theseus_py.healing.layout import STEPS, rounded_down
from theseus_py.healing.paths import Path, Paths, Probe, path_of
from theseus_py.healing.senders import Senders
from theseus_py.healing.slow_paths import SlowPaths
from theseus_py.healing.suspicion import PROBE_DISCOUNT, PROBE_HEALTHY, Suspicion
from theseus_py.healing.verdict import Guidance, HostJudge, Limits, Verdict

_PROBE_DEGRADED = 0.2  # probes at or below this fraction mark a NIC that failover avoids
_AVOIDED_HEALTH = 0.125  # the guess for such a NIC if probes cannot measure it
_PROBES = 3  # the number of recent probes that count, per direction
# A NIC is underloaded if it was in this fraction of its windows.
_MOSTLY = 0.75
_MAX_UNDERLOAD_SECONDS = 5.0  # the longest period over which that is evaluated, in seconds
_MIN_LOAD = 0.1  # a NIC must carry this fraction of its capacity for a window to count
_BUSY_PARTNER = 0.3  # other traffic of this much on the NIC at the other end holds a probe back
_CLEARLY_MORE = 0.1  # than a NIC's health, which is rounded down
# If health falls again this soon after a raise, the raise was a mistake.
_RELAPSE_SECONDS = 10.0
_AVOIDED_GAP_SECONDS = 4.0  # failover's longest backoff (csrc/transport/multirail/failover.cc)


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
    confirm_timeout: float = 2.0  # a suspicion that lasts this long without a probe's result counts as confirmed
    max_probe_interval: float = 2.0  # the longest interval between probes of a marked NIC
    retry_backoff: float = 5.0  # a marked NIC without evidence is retried after this; doubles with each retry
    max_backoff: float = 300.0
    backoff_factor_in_use: float = 6.0  # multiplies the backoff while plans still use the NIC
    underload_threshold: float = 0.7  # backlog, relative to healthy NICs, below which a NIC is underloaded
    recovery_factor: float = 1.4  # multiplies the health estimate of an underloaded NIC
    blind_recovery: float = 12.0  # after this many recovery backoffs, health is raised without evidence
    trial: float = 4 / STEPS  # the health at a retry: enough for a plan to use the NIC a little


@dataclass(frozen=True)
class HealthChange:
    """The new map, hosts x rails, and the NICs in which it differs from the last; none if only paths differ."""

    at: float
    health: tuple[tuple[float, ...], ...]
    changed: tuple[Nic, ...]


@dataclass
class _Nic:
    health: float = 1.0
    changed_at: float = -math.inf
    is_rising: bool = False  # whether the last change was a raise
    samples: deque[tuple[float, float]] = field(default_factory=deque)  # (time, health) of windows with evidence
    evidence_at: float = -math.inf
    probe_again: float = 0.0  # the interval to the next probe of a direction that is known to be slow
    # Per direction (out, in): when the last probe ended, and the results since the last change.
    probed_at: list[float] = field(default_factory=lambda: [-math.inf, -math.inf])
    probed: list[deque[float]] = field(default_factory=lambda: [deque(maxlen=_PROBES) for _ in range(2)])
    capped_at: list[float] = field(default_factory=lambda: [-math.inf, -math.inf])  # the last that told nothing
    retry_backoff: float = 0.0
    tied_since: float = math.inf
    # Per window: the time, and the NIC's backlog relative to that of the healthy NICs.
    underloads: deque[tuple[float, float]] = field(default_factory=deque)
    recovered_at: float = -math.inf  # when health was last raised because of underload
    recovery_backoff: float = 0.0
    suspected: int = 0  # windows in a row
    suspected_since: float = math.inf
    avoided_since: float = math.inf  # by failover, so flows give little evidence
    avoided_at: float = -math.inf
    steadily_avoided_since: float = math.inf  # with no gap worth mentioning
    is_capped: bool = False  # whether its last probe was too slow to fill it
    still_slow_at: float = -math.inf  # when a backlog last showed that the health is no underestimate
    answered_at: float = -math.inf  # when a probe last had a result
    answer: float = 1.0  # what the NIC carried then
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
        ids: Indices | None = None,
        probing: bool = False,
        shared: bool = True,
    ) -> None:
        """`health` and `usual` continue from another monitor. Omitted NICs are healthy; 0 means nothing was learned.

        `ids` has the id by which verdicts name each NIC, hosts x rails, and 0 where a host has fewer NICs. By default
        the NICs are numbered from 1. `probing`: the caller runs the probes that the monitor wants, so a suspicion can
        wait for them. `shared`: each rank uses all NICs of its host.
        """
        self.settings = settings or Settings()
        self.ids = np.arange(1, hosts * rails + 1).reshape(hosts, rails) if ids is None else ids
        given = None if capacity is None else np.zeros((hosts, rails)) + capacity
        self._paths = Paths(self.ids)
        self._causes = Causes(self.ids, self._paths, shared=shared)
        self._slow_paths = SlowPaths(self.ids, self._paths)
        self._seen = Evidence(self.ids, given, usual, self.settings.limits, self._paths)
        self._changed_at = -math.inf
        self._nics: defaultdict[Nic, _Nic] = defaultdict(_Nic)
        self._active: set[Nic] = set()  # the NICs that were marked, suspected, tied or avoided in the last step
        self.marked: dict[Nic, float] = {}  # the health of the NICs below 1
        for (host, rail), found in (health or {}).items():
            if host < hosts and rail < rails and found < 1:
                self._nics[host, rail].health = self.marked[host, rail] = _rounded_down(found)
        self._probing = probing
        self._suspicions: dict[Nic, Suspicion] = {}
        self._inherited = True
        self._senders: Senders | None = None
        self.probes: tuple[AnyFlow, ...] = ()  # flows to probe, to resolve what the last windows left open

    @property
    def health(self) -> NDArray[np.float64]:
        """Returns the current health map."""
        health = np.ones(self.ids.shape)
        for nic, left in self.marked.items():
            health[nic] = left
        return health

    @property
    def usual(self) -> float:
        """Returns the learned bytes per second of a NIC; 0 if nothing has been learned."""
        return self._seen.capacity.usual

    @property
    def capacity(self) -> NDArray[np.float64]:
        """Returns bytes a second of each NIC, as given or learned so far; 0: nothing seen yet."""
        return self._seen.capacity.of_nics

    @property
    def knows_capacity(self) -> bool:
        """Whether `capacity` was given, or rests on enough windows."""
        return self._seen.capacity.is_known

    @property
    def current(self) -> float:
        """Returns the bytes per second that the faster NICs have last reached; 0: nothing seen yet."""
        return self._seen.current

    @property
    def named(self) -> dict[Nic, tuple[int, ...]]:
        """Returns the marked NICs that are at fault for certain, with their slow directions (0: out, 1: in)."""
        return self._causes.named

    @property
    def causes(self) -> tuple[Cause, ...]:
        """Returns what explains the slow paths."""
        return self._causes.found + self._slow_paths.found

    @property
    def planned(self) -> NDArray[np.float64]:
        """Returns the map to plan for. Plans know only NICs, so they avoid a slow path by loading its source less."""
        health = self.health
        for nic, left in self._slow_paths.limits.items():
            health[nic] = min(health[nic], left)
        return health

    @property
    def guidance(self) -> Guidance:
        """Returns what the hosts need for their next verdicts."""
        return self._seen.guidance

    def inherit(self, named: Mapping[Nic, tuple[int, ...]]) -> None:
        """Takes over what another monitor had `named`. All other inherited marks need a new proof."""
        self._causes.named = {nic: ways for nic, ways in named.items() if nic in self.marked}

    def is_cabled(self, nic: Nic) -> bool:
        """Whether a NIC reaches only one other, because there is no switch."""
        return self._paths.cabled_to(nic) is not None

    def connects(self, one: Nic, other: Nic) -> bool:
        """Whether two NICs are known to be on one network."""
        return self._paths.connects(one, other)

    def step(
        self,
        now: float,
        observations: Mapping[Any, Observation | tuple[float, ...]],
        probes: Mapping[Any, float | Probe] | None = None,
    ) -> HealthChange | None:
        """Like `hear`, for a caller that has the flows of all hosts: runs the hosts' step as well.

        `observations` gives, by (source host, destination host, rail), the bytes per second while backlogged and the
        fraction of time backlogged. A flow that crosses rails has the destination's rail as a fourth number. Omitted
        flows were idle.
        """
        if self._senders is None:
            rates = dict(zip(self.ids.ravel().tolist(), self.capacity.ravel().tolist(), strict=True))
            judge = HostJudge(rates if self._seen.capacity.is_given else None, self.settings.limits)
            self._senders = Senders(self.ids, judge)
        return self.hear(now, {0: self._senders.verdict(observations, self.guidance)}, probes)

    def hear(
        self, now: float, verdicts: Mapping[int, Verdict], probes: Mapping[Any, float | Probe] | None = None
    ) -> HealthChange | None:
        """The leader's step: processes the verdicts since the last one, by host. Returns the new map if it changed.

        `probes` gives the probes that have ended since the last step, by flow, as fractions of a healthy NIC's speed.
        """
        if self._inherited:
            self._inherited = False
            for state in self._nics.values():
                state.changed_at = now  # the real time is unknown, so all backoffs restart
        seen = self._seen
        seen.add(now, verdicts, self.marked, self._causes.witnesses, self._slow_paths.marked)
        window = seen.steady
        for flow, part in (probes or {}).items():
            self._take_probe(now, flow, part if isinstance(part, Probe) else Probe(part))
        active = {*self.marked, *seen.suspects, *seen.ties, *seen.avoided, *window.tied, *self._suspicions}
        active |= {nic for nic in self._active if self._nics[nic].avoided_since < math.inf}
        backlog = self._healthy_backlog(window)
        changed = tuple(nic for nic in sorted(active | self._active) if self._consider(now, nic, window, backlog))
        self._active = active
        if changed:
            self.marked = {nic: state.health for nic, state in self._nics.items() if state.health < 1}
        self._causes.update(now, self.marked)
        is_rerouted = self._probing and self._slow_paths.update(now, self.marked)
        wanted = self._wanted_probes(now, window, backlog)
        self._paths.want(now, wanted)
        # Probes from one NIC to one host exclude each other, so the one that has waited longest comes first.
        self.probes = tuple(flow_between(*path) for path in sorted(sorted(wanted), key=self._paths.tried_at))
        if not changed and not is_rerouted:
            return None
        self._changed_at = now
        seen.forget(self.marked)
        self._suspicions.clear()  # the marked NIC may explain them
        return HealthChange(now, tuple(map(tuple, self.health.tolist())), changed)

    def _healthy_backlog(self, window: Window) -> float:
        """Returns the typical backlog fraction of the healthy NICs in use, if a marked NIC must be compared with it."""
        if not self.marked:
            return 0.0
        busy = window.busy.max(axis=0)[self.health == 1]
        in_use = np.sort(busy[busy > 0])
        return float(in_use[len(in_use) // 2]) if len(in_use) else 0.0

    def _consider(self, now: float, nic: Nic, window: Window, backlog: float) -> bool:
        """Updates one NIC from the windows. Returns whether its health changed."""
        state = self._nics[nic]
        self._note_avoided(now, nic, state)
        tied = nic in window.tied or nic in self._seen.ties
        state.tied_since = min(state.tied_since, now) if tied else math.inf
        if self._suspect(now, nic, state):
            return True
        if state.health == 1.0:
            return False
        self._note_underload(now, nic, window, backlog)
        if self._is_still_slow(nic, state, window):
            state.still_slow_at = now
        seen = self._evidence(nic, window)
        if seen is not None:
            state.evidence_at = now
            state.samples.append((now, seen))
            while state.samples[0][0] < now - 2.1 * self._period(self.settings.steady_up):
                state.samples.popleft()
        ways_up = (self._raise_if_steady, self._raise_if_probed, self._raise_if_underloaded, self._retry)
        return any(way(now, state) for way in ways_up)

    def _suspect(self, now: float, nic: Nic, state: _Nic) -> bool:
        if (shown := self._shown_by_probes(now, nic, state)) is not None and self._is_singled_out(nic, shown):
            return self._mark(now, nic, shown)
        if self._is_shown_by_failover(now, nic, state):
            return self._mark(now, nic, _AVOIDED_HEALTH)
        seen = self._seen
        left = seen.suspects.get(nic)
        if left is None and (self._probing or self._loses_tie(now, nic, state)):
            left = seen.ties.get(nic)
        state.suspected = 0 if left is None else state.suspected + 1
        state.suspected_since = math.inf if left is None else min(state.suspected_since, now)
        is_firm = state.suspected >= self.settings.in_a_row and nic in seen.verified
        if self._probing:
            # The probe decides, so it starts at the first sign. Ties are too frequent for that, and so are the
            # signs of a marked NIC, whose probes take bandwidth from the plan's bottleneck.
            is_sign = state.health > 0 and (is_firm or (state.health == 1 and nic in seen.suspects))
            left = self._confirmed(now, nic, left if is_sign else None, is_firm)
        elif not is_firm or (seen.is_doubtful(nic) and now - state.suspected_since < self.settings.min_doubt):
            return False
        return left is not None and self._mark(now, nic, left)

    def _mark(self, now: float, nic: Nic, left: float) -> bool:
        return self._lower(now, self._nics[nic], _rounded_down(left))

    def _is_singled_out(self, nic: Nic, left: float) -> bool:
        """Whether slow probes can be laid to a NIC, rather than to its partners or the network between them."""
        if nic in self.marked or not self._probing:
            return True
        if self._paths.cable_tests(nic):
            return False
        partners = {each for way in range(2) for each in self._paths.of((nic, way))} - self.marked.keys()
        is_lone = len(partners) > 1 and self._seen.explains_all(nic, self.named)
        return is_lone or self._causes.is_surveyed(nic, left)

    def _is_shown_by_flows(self, now: float, nic: Nic, suspicion: Suspicion) -> bool:
        """Whether flows alone suffice to mark a NIC that no probe has measured."""
        if nic in self.marked:
            return True
        faster_at = min(self._nics[nic].answered_at, self._paths.exceeded_at((nic, suspicion.way), suspicion.left))
        if now - faster_at < 2 * self.settings.confirm_timeout:
            return False  # its probes do get through, in their turn
        if len(self._seen.rivals.get(nic, ())) > 2 or (suspicion.is_capped and not suspicion.is_lasting):
            return False
        # A slow rank or trunk slows all NICs of a host, and no plan helps then.
        return not self._causes.is_whole_host(nic, suspicion.left, self.marked)

    def _confirmed(self, now: float, nic: Nic, left: float | None, is_firm: bool) -> float | None:
        """Tracks a suspicion, which is `left` in this window. Returns the NIC's health once it is confirmed."""
        if left is not None:
            suspicion = self._suspicions.setdefault(nic, Suspicion(now))
            suspicion.renewed, suspicion.left, suspicion.signs = now, left, suspicion.signs + 1
            # One direction decides. Outgoing is better: its load is known even if the probe cannot connect.
            suspicion.way = min(suspicion.way, *self._seen.ways[nic])
            suspicion.rivals |= self._seen.rivals.get(nic, frozenset()) - {nic}
            suspicion.is_contested |= nic not in self.marked and self._causes.is_whole_host(nic, left, self.marked)
        elif nic not in self._suspicions:
            return None
        suspicion = self._suspicions[nic]
        suspicion.windows += 1
        if suspicion.is_refuted or now - suspicion.renewed > self.settings.steady_up:
            del self._suspicions[nic]
            return None
        is_overdue = left is not None and is_firm and now - suspicion.since >= self.settings.confirm_timeout
        suspicion.is_verified |= nic in self._seen.verified
        if nic not in self.marked and self._has_likelier_rival(now, suspicion):
            return None
        if suspicion.is_verified and not suspicion.wants_probe and self._is_singled_out(nic, suspicion.health):
            return suspicion.health
        return suspicion.health if is_overdue and self._is_shown_by_flows(now, nic, suspicion) else None

    def _has_likelier_rival(self, now: float, suspicion: Suspicion) -> bool:
        """Whether a rival's probe was far slower, or is still under way. That of a dead NIC is the last to end."""
        rivals = [self._nics[other] for other in suspicion.rivals if other in self._suspicions]
        if len(suspicion.rivals) > 1 or now - suspicion.since >= self.settings.confirm_timeout:
            return False
        return suspicion.health > _PROBE_DEGRADED and any(
            its.answered_at < suspicion.since or its.answer < suspicion.health / 2 for its in rivals
        )

    def _note_avoided(self, now: float, nic: Nic, state: _Nic) -> None:
        """Tracks since when failover avoids an unmarked NIC, and keeps only the probes of that period.

        Failover tries the NIC again from time to time. Such gaps do not end the period.
        """
        if state.health < 1.0:
            state.avoided_since = math.inf
        elif nic in self._seen.avoided:
            if now - state.avoided_at > self.settings.min_doubt:
                state.steadily_avoided_since = now
            state.avoided_since, state.avoided_at = min(state.avoided_since, now), now
        elif state.avoided_since < math.inf and now - state.avoided_at > _AVOIDED_GAP_SECONDS:
            state.avoided_since = math.inf
            for way in state.probed:
                way.clear()

    def _shown_by_probes(self, now: float, nic: Nic, state: _Nic) -> float | None:
        """Returns the probe result of a NIC that failover avoids, if it is very low and contention does not
        explain it.
        """
        if state.avoided_since == math.inf:
            return None
        # One probe may have lost its first packet.
        best, way = min((max(each) if len(each) > 1 else 1.0, way) for way, each in enumerate(state.probed))
        if self._paths.is_cleared(now, (nic, way)):
            return None
        fine = self._seen.fine
        carried = float(fine.moved[way][nic]) if self._seen.capacity.is_known and fine.busy[way][nic] else 0.0
        return best if best <= _PROBE_DEGRADED and carried < max(_PROBE_DEGRADED, 2 * best) else None

    def _is_shown_by_failover(self, now: float, nic: Nic, state: _Nic) -> bool:
        """Whether failover keeps avoiding a NIC that is too fast for probes, which leaves no other evidence."""
        is_lasting = state.avoided_at == now and now - state.steadily_avoided_since >= self.settings.confirm_timeout
        return state.is_capped and is_lasting and not self._causes.is_whole_host(nic, 0.0, self.marked)

    def _loses_tie(self, now: float, nic: Nic, state: _Nic) -> bool:
        """Whether a tied NIC is blamed. After a timeout all are, except those that probes have found healthy."""
        if nic not in self._seen.ties or state.healthy_at >= state.tied_since:
            return False
        rivals = [self._nics[other] for other in self._seen.rivals[nic] if other != nic and other in self._seen.ties]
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

    def _take_probe(self, now: float, flow: AnyFlow, probe: Probe) -> None:
        """Attributes a probe to one end if the other end is healthy. Any result postpones a retry."""
        ends = ends_of(flow)
        if not self._paths.take_probe(now, ends, probe):
            return
        is_cable = self.is_cabled(ends[0])  # its ends stand or fall together
        for way, nic in enumerate(ends):
            state, partner = self._nics[nic], ends[1 - way]
            part = probe.carried(way)
            is_healthy = part >= PROBE_HEALTHY
            state.answered_at, state.answer = now, part
            state.is_capped = probe.is_capped and not is_healthy
            if is_healthy:
                state.healthy_at = now
            if (suspicion := self._suspicions.get(nic)) is not None:
                if probe.is_capped:
                    suspicion.take_capped_probe(way, part, probe.rate)
                elif is_healthy or is_cable or not self._is_doubted(partner, 1 - way):
                    suspicion.take_probe(way, part, probe.rate, probe[2 - way])
            is_telling = is_healthy or is_cable or probe.is_capped or partner not in self.marked
            if state.health < 1.0:
                self._take_probe_of_marked(now, state, way, probe, is_telling)
            elif state.avoided_since < math.inf and is_telling:
                self._note_probe(now, state, way, 1.0 if probe.is_capped else part)

    def _take_probe_of_marked(self, now: float, state: _Nic, way: int, probe: Probe, is_telling: bool) -> None:
        """A probe cannot show more than its reach, or its share of a busy partner.

        If that is far above the NIC's health and its recent probes, the NIC is tried at full speed, unless such a trial
        has failed before.
        """
        part, known = probe.carried(way), max((state.health, *state.probed[way]))
        least = 0.0 if probe.is_capped else _PROBE_DEGRADED
        is_far_above = (part >= max(least, 2 * known) or known == 1.0) and not state.recovery_backoff
        is_held_back = probe.carried(1 - way) >= PROBE_HEALTHY and not state.recovery_backoff
        clearly_more = state.health + min(_CLEARLY_MORE, (1 - state.health) / 4)
        if is_far_above and (probe.is_capped or (is_telling and probe[2 - way] >= _BUSY_PARTNER and known < 1.0)):
            part, state.recovered_at = 1.0, now
        elif probe.is_capped and part < PROBE_HEALTHY:
            state.probed[way].clear()  # as without probes, only a trial in a plan can tell
            state.capped_at[way] = now
            return
        elif is_held_back and clearly_more <= part < self._worth_a_raise(state):
            part, state.recovered_at = self._worth_a_raise(state), now  # it must not count as a slow probe
        if is_telling:
            self._note_probe(now, state, way, part)

    def _is_doubted(self, nic: Nic, way: int) -> bool:
        """Whether a slow probe may be the fault of this end."""
        if nic in self.marked:
            return True
        seen = self._seen
        is_accused = nic in self._suspicions or nic in seen.avoided or nic in seen.steady.tied
        return is_accused and (not self._paths.of((nic, way)) or bool(self._paths.against((nic, way))))

    def _note_probe(self, now: float, state: _Nic, way: int, part: float) -> None:
        was_slow = self._slow_ways(state)
        state.probed[way].append(part)
        state.probed_at[way] = now
        if way in self._slow_ways(state):
            # Probes take bandwidth from the job, so they back off while the result is unchanged.
            again = max(self.settings.steady_up, 2 * state.probe_again)
            state.probe_again = min(again, self.settings.max_probe_interval)
        elif way in was_slow:
            state.probe_again = 0.0  # the other direction has probably recovered too

    def _worth_a_raise(self, state: _Nic) -> float:
        return min(PROBE_HEALTHY, max(self.settings.trial, self.settings.min_gain * state.health))

    def _slow_ways(self, state: _Nic) -> list[int]:
        """Returns the directions whose last probe gave no reason to raise the health."""
        news = self._worth_a_raise(state)
        return [way for way, results in enumerate(state.probed) if results and results[-1] < news]

    def _ways_to_probe(self, now: float, state: _Nic) -> list[int]:
        """While a marked NIC stays slow, only its slow directions are probed, in turn."""
        if state.health == 1.0 and self._probing:  # failover may go on avoiding a NIC that probes have cleared
            since = now - 2 * self.settings.max_probe_interval
            is_cleared = (bool(results) and results[-1] > _PROBE_DEGRADED for results in state.probed)
            return [way for way, cleared in enumerate(is_cleared) if not cleared or state.probed_at[way] < since]
        slow = self._slow_ways(state)
        ways = [way for way in range(2) if now - state.capped_at[way] >= self.settings.max_probe_interval]
        if state.health == 1.0 or not slow:
            return ways
        if unknown := [way for way in ways if not state.probed[way]]:
            return unknown
        is_due = now - max(state.probed_at) >= state.probe_again
        return [min(slow, key=state.probed_at.__getitem__)] if is_due else []

    def _raise_if_probed(self, now: float, state: _Nic) -> bool:
        """Raises health from probes. A probe is a lower bound, so the best of the recent ones counts.

        A result below full speed needs several probes, because a recovering NIC first drains its queue.
        """
        if not all(state.probed):
            return False
        least = min(max(way) for way in state.probed)
        if least >= PROBE_HEALTHY:
            state.retry_backoff = 0.0
            return self._set(now, state, 1.0) if state.is_rising else self._raise(now, state, 1.0)
        enough = all(len(way) == _PROBES and statistics.median(way) >= self.settings.trial for way in state.probed)
        return enough and self._raise(now, state, PROBE_DISCOUNT * least)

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

    def _note_underload(self, now: float, nic: Nic, window: Window, typical: float) -> None:
        """Records whether a marked NIC is underloaded.

        A plan loads it in proportion to its health, so it should be backlogged as long as the others. A much shorter
        backlog means that the NIC is faster than estimated.
        """
        state = self._nics[nic]
        busy = max(window.busy[0][nic], window.busy[1][nic])
        if typical < BUSY and nic not in window.avoided:
            return
        state.underloads.append((now, 1.0 if nic in window.avoided else float(busy) / typical))
        while state.underloads[0][0] < now - 2 * _MAX_UNDERLOAD_SECONDS:
            state.underloads.popleft()

    def _period(self, seconds: float) -> float:
        """Lengthens a period so that it has enough windows, which are long in large jobs."""
        return max(seconds, (self.settings.windows_up + 1) * self._seen.window_seconds)

    def _is_underloaded(self, now: float, state: _Nic, seconds: float) -> bool:
        """Whether the NIC was underloaded in most windows of the last `seconds`."""
        seconds = self._period(seconds)
        # A recovered NIC is backlogged for the fraction `health` of the others' time; a degraded one for all of it.
        part = max(self.settings.underload_threshold, (1 + state.health) / 2)
        recent = [backlog < part for at, backlog in state.underloads if at >= now - seconds]
        covered = bool(recent) and state.underloads[0][0] <= now - 0.9 * seconds
        return covered and len(recent) >= self.settings.windows_up and float(np.mean(recent)) >= _MOSTLY

    def _raise_if_underloaded(self, now: float, state: _Nic) -> bool:
        settings = self.settings
        backoff = max(state.recovery_backoff, settings.steady_up)
        # Plans leave a weak NIC out, unless the other paths between two hosts are weak too.
        is_unused = state.health < settings.trial and state.evidence_at - state.changed_at < 2 * settings.steady_up
        if is_unused or now - state.changed_at < backoff:
            return False
        if self._probing and self._slow_ways(state):
            return False  # plans also underload a NIC on purpose, and a probe has measured this one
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

    def _is_still_slow(self, nic: Nic, state: _Nic, window: Window) -> bool:
        """Whether a marked NIC was backlogged throughout, at a speed that would not be worth a raise."""
        limit = min(PROBE_HEALTHY, self.settings.min_gain * state.health)
        is_used = state.health >= self.settings.trial
        return is_used and any(window.busy[way][nic] >= FULL and window.at_most[way][nic] < limit for way in range(2))

    def _evidence(self, nic: Nic, window: Window) -> float | None:
        """Returns a marked NIC's measured speed in the slower direction in use; None without evidence."""
        if nic in window.avoided:
            return None
        return min((window.speed(nic, way) for way in range(2) if window.moved[way][nic] >= _MIN_LOAD), default=None)

    def _raise_if_steady(self, now: float, state: _Nic) -> bool:
        """Raises health to 1 after one steady period, or to the measured value after two."""
        for periods, least in ((1, FULL), (2, 0.0)):
            since = now - periods * self._period(self.settings.steady_up)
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
        # A probe that cannot fill a NIC is no reason to wait, unless even that is slow.
        probed_at = () if self._paths.are_too_fast and not self._slow_ways(state) else state.probed_at
        if now - max(state.evidence_at, *probed_at, state.changed_at) < backoff:
            return False
        state.retry_backoff = min(2 * state.retry_backoff, settings.max_backoff)
        return self._set(now, state, settings.trial if weak else min(1.0, 2 * state.health))

    def _set(self, now: float, state: _Nic, health: float) -> bool:
        state.is_rising = health > state.health
        state.health, state.changed_at = health, now
        state.samples.clear()
        for way in state.probed:
            way.clear()
        state.probe_again = 0.0
        state.underloads.clear()
        return True

    def _wanted_probes(self, now: float, window: Window, backlog: float) -> set[Path]:
        """Returns the paths to probe: those of tied NICs, and of marked NICs that may have recovered."""
        settings = self.settings
        states = ((nic, self._nics[nic]) for nic in self._active)
        avoided = {nic for nic, state in states if state.avoided_at - state.avoided_since >= settings.steady_up / 4}
        uncertain = {nic for nic in self.marked if self._may_have_recovered(now, self._nics[nic], backlog)}
        wanted: set[Path] = set()
        # With `probing`, a tie that lasts becomes a suspicion.
        suspected = set(self._suspicions)
        asked = uncertain | (avoided - suspected) | (set() if self._probing else window.tied)
        for nic in asked | suspected:
            state, suspicion = self._nics[nic], self._suspicions.get(nic)
            ways = set(self._ways_to_probe(now, state) if nic in asked else ())
            if suspicion is not None:
                ways.add(suspicion.way)
            partners = {way: self._partner(now, nic, way) for way in ways}
            wanted |= {path_of((nic, way), partner) for way, partner in partners.items() if partner is not None}
        if self._probing:
            wanted.update(path for nic in asked | suspected for path in self._paths.cable_tests(nic))
        # A NIC takes part in one probe at a time, and the probes that decide a mark come first.
        urgent = {nic for path in wanted if not suspected.isdisjoint(path) for nic in path} - self.marked.keys()
        is_pressing = any(now - each.since < settings.steady_up for each in self._suspicions.values())
        others = self._causes.probes if self._probing else ()
        return (
            wanted | self._slow_paths.probes | {path for path in others if not is_pressing or urgent.isdisjoint(path)}
        )

    def _may_have_recovered(self, now: float, state: _Nic, backlog: float) -> bool:
        """Whether a marked NIC is silent, underloaded or rising.

        If the healthy NICs have little `backlog`, an underload cannot show, and probes cost the job little.
        """
        period = self.settings.steady_up
        return now - state.still_slow_at >= period and (
            now - max(state.evidence_at, state.changed_at) >= period
            or self._is_underloaded(now, state, period / 2)
            or 0 < backlog < BUSY
            or (state.is_rising and not all(state.probed))
        )

    def _partner(self, now: float, nic: Nic, way: int) -> Nic | None:
        """Returns the NIC to probe one direction with. A marked NIC changes partners, since one path may be slow."""
        # What the probes have shown so far, if only the survey is left to do.
        shown = self._shown_by_probes(now, nic, self._nics[nic])
        if (suspicion := self._suspicions.get(nic)) is not None and not suspicion.wants_probe:
            shown = suspicion.health
        if shown is not None and nic not in self.marked:
            return self._causes.next_partner((nic, way), shown)
        return self._paths.partner(
            (nic, way), self.named, lambda other: self._is_doubted(other, 1 - way), rotate=nic in self.marked
        )


def _rounded_down(health: float) -> float:
    return float(rounded_down(np.float64(health)))
