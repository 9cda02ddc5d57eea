"""Estimates the health of NICs from the hosts' verdicts. This is a state machine whose caller supplies the time.

Health falls quickly and rises slowly. A NIC is compared with the others over several spans (evidence.py), and is
*marked* while its health is below 1. Health rises after a steady second. Within a second of a change, only a much worse
reading counts. Health errs on the low side: it is rounded down, and a measurement counts only as a
lower bound. An idle NIC keeps its health. A marked NIC that plans avoid is probed; without probes, it is retried after
a backoff.

A rank that is stopped or starved slows the flows of its NICs too. Where probes are available, they therefore
confirm every suspicion: the agents send them without the ranks. So do a slow peer and a congested trunk. Unless a
NIC explains all slow flows, it is therefore marked only when it has been slow with several partners (causes.py).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import AnyFlow, Indices, Nic, Observation, Window, ends_of, flow_between
from theseus_py.healing.bursts import Clock
from theseus_py.healing.causes import SURVEY_SECONDS, Cause, Causes
from theseus_py.healing.conclusions import Conclusions
from theseus_py.healing.evidence import Evidence
from theseus_py.healing.nic_state import PROBE_DEGRADED, NicState, Settings, health_step
from theseus_py.healing.paths import Path, Paths, Probe, path_of
from theseus_py.healing.recovery import Recovery
from theseus_py.healing.senders import Senders
from theseus_py.healing.slow_paths import SlowPaths
from theseus_py.healing.suspicion import PROBE_HEALTHY, Suspicion
from theseus_py.healing.verdict import Guidance, HostJudge, Verdict

_AVOIDED_HEALTH = 0.125  # the guess for such a NIC if probes cannot measure it
# If health falls again this soon after a raise, the raise was a mistake.
_RELAPSE_SECONDS = 10.0
_AVOIDED_GAP_SECONDS = 4.0  # failover's longest backoff (csrc/transport/multirail/failover.cc)
# A NIC that is spared probes gets them again for a while, in case its low load is the job's own.
_SPARED_SECONDS, _UNSPARED_SECONDS = 300.0, 6.0


@dataclass(frozen=True)
class HealthChange:
    """The new map, hosts x rails, and the NICs in which it differs from the last; none if only paths differ."""

    at: float
    health: tuple[tuple[float, ...], ...]
    changed: tuple[Nic, ...]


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
        self._conclusions = Conclusions(self._paths)
        self._seen = Evidence(self.ids, given, usual, self.settings.limits, self._paths)
        self._clock = Clock()
        self._changed_at = -math.inf
        self._nics: defaultdict[Nic, NicState] = defaultdict(NicState)
        self._active: set[Nic] = set()  # the NICs that were marked, suspected, tied or avoided in the last step
        self.marked: dict[Nic, float] = {}  # the health of the NICs below 1
        for (host, rail), found in (health or {}).items():
            if host < hosts and rail < rails and found < 1:
                self._nics[host, rail].health = self.marked[host, rail] = health_step(found)
        self._probing = probing
        self._recovery = Recovery(self.settings, self._seen, self._paths, probing=probing)
        self._suspicions: dict[Nic, Suspicion] = {}
        self._outliers: Mapping[Nic, float] = {}  # of the last step
        self._inherited = True
        self._is_even = False  # all NICs are as slow as the marked ones, so no plan can gain
        self._relieved_since: dict[Nic, float] = {}
        self._spared: set[Nic] = set()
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
        """Returns the marked NICs that are proven to be at fault, with their slow directions (0: out, 1: in)."""
        return self._causes.named

    @property
    def reported(self) -> dict[Nic, tuple[int, ...]]:
        """Returns those of `named` that are certain enough to tell an operator (conclusions.py)."""
        return {nic: ways for nic, ways in self.named.items() if self._conclusions.is_certain(nic)}

    @property
    def suspected(self) -> Collection[Nic]:
        """Returns the NICs whose flows are slow, and that wait for probes."""
        return self._suspicions.keys()

    @property
    def speeds(self) -> dict[Nic, float]:
        """Returns the measured speeds of the named NICs, which their health understates (gauge.py)."""
        states = ((nic, ways, self._nics[nic]) for nic, ways in self.named.items())
        return {nic: its.gauge.speed(ways or (0, 1), its.health, its.changed_at) for nic, ways, its in states}

    @property
    def causes(self) -> tuple[Cause, ...]:
        """Returns what explains the slow paths."""
        return self._conclusions.found

    @property
    def planned(self) -> NDArray[np.float64]:
        """Returns the map to plan for. Plans know only NICs, so they avoid a slow path by loading its source less."""
        if self._is_even:
            return np.ones(self.ids.shape)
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
        self._conclusions.inherit(self.named)

    def note_relieved(self, now: float, nics: Collection[Nic]) -> set[Nic]:
        """Takes in the NICs around which the net plugin has detours. Named ones keep their health, without probes.

        Such a NIC carries all that it can, so each probe delays the job, and the plugin notices its recovery first.
        Returns the NICs that have got their load back.
        """
        loaded = self._relieved_since.keys() - nics
        for nic in loaded:
            self._nics[nic].expect_recovery()
        self._relieved_since = {nic: self._relieved_since.get(nic, now) for nic in nics if nic in self.named}
        period = _SPARED_SECONDS + _UNSPARED_SECONDS
        self._spared = {nic for nic, since in self._relieved_since.items() if (now - since) % period < _SPARED_SECONDS}
        return loaded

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
        at, now = now, self._clock.advance(now, self._awaits_traffic())
        if self._inherited:
            self._inherited = False
            for state in self._nics.values():
                state.changed_at = now  # the real time is unknown, so all backoffs restart
        seen = self._seen
        seen.add(now, verdicts, self.marked, self._causes.witnesses, self._slow_paths.marked)
        window, self._outliers = seen.steady, self._find_outliers(at)
        for flow, part in (probes or {}).items():
            self._take_probe(now, flow, part if isinstance(part, Probe) else Probe(part))
        if self._clock.is_stopped and seen.is_idle:
            self.probes = ()
            return None
        active = {*self.marked, *seen.suspects, *seen.ties, *seen.avoided, *window.tied, *self._suspicions}
        active |= self._outliers.keys()
        active |= {nic for nic in self._active if self._nics[nic].avoided_since < math.inf}
        backlog = self._healthy_backlog(window)
        changed = tuple(nic for nic in sorted(active | self._active) if self._consider(now, nic, window, backlog))
        self._active = active
        if changed:
            self.marked = {nic: state.health for nic, state in self._nics.items() if state.health < 1}
        # A plan may take all load off a NIC before the next vote, so other evidence that it is still slow will do.
        lowered = {nic for nic in changed if not (self._nics[nic].is_rising or self._slow_paths.ends_beside(nic))}
        self._causes.update(now, self.marked, self._outliers.keys() | (lowered & seen.outlier.leading(at)))
        is_rerouted = self._probing and self._slow_paths.update(now, self.marked)
        self._conclusions.update(now, self._causes.found + self._slow_paths.found, self.marked, self._slow_paths.marked)
        was_even, self._is_even = self._is_even, self._probing and seen.even_since <= now and not self.named
        is_rerouted |= was_even != self._is_even and bool(self.marked or self._slow_paths.limits)
        self._choose_probes(now, window, backlog)
        if not changed and not is_rerouted:
            return None
        self._changed_at = now
        seen.forget(self.marked)
        self._suspicions.clear()  # the marked NIC may explain them
        return HealthChange(at, tuple(map(tuple, self.health.tolist())), changed)

    def _find_outliers(self, at: float) -> dict[Nic, float]:
        """A host's other NICs are no reference if the network slows them too."""
        found = self._seen.find_outlier(at, self.named, self._slow_paths.limits)
        return {nic: left for nic, left in found.items() if not self._slow_paths.ends_beside(nic)}

    def _awaits_traffic(self) -> bool:
        """Whether the job pauses, and probes can find out nothing meanwhile."""
        probed = (path for path, reading in self._paths.readings.items() if reading.probes)
        return self._seen.is_idle and self._seen.has_fast_bursts and not any(map(self.named.keys().isdisjoint, probed))

    def _choose_probes(self, now: float, window: Window, backlog: float) -> None:
        seen = self._seen
        # Probes would only slow such a job further, and its flows show when a NIC is fast again.
        is_unsure = all(each.kind == "unsure" for each in self._causes.found) and not self._slow_paths.has_lead
        is_futile = self._is_even and now - seen.even_since > SURVEY_SECONDS and is_unsure
        wanted = set() if is_futile else self._wanted_probes(now, window, backlog)
        wanted = set(filter(self._spared.isdisjoint, wanted))
        self._paths.want(now, wanted)
        # Probes from one NIC to one host exclude each other, so the one that has waited longest comes first.
        self.probes = tuple(flow_between(*path) for path in sorted(sorted(wanted), key=self._paths.tried_at))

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
        if nic in self._spared:
            # Without probes, a stall of its flows would lower its health, and a backoff would raise it.
            self._suspicions.pop(nic, None)
            state.probed_at, state.raise_due_at = [now, now], math.inf
            return False
        if self._suspect(now, nic, state):
            return True
        return state.health < 1.0 and self._recovery.consider(now, nic, state, window, backlog)

    def _suspect(self, now: float, nic: Nic, state: NicState) -> bool:
        if nic in self._outliers and state.health == 1.0:
            return self._mark(now, nic, self._outliers[nic])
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
        state = self._nics[nic]
        if state.health == 1.0:
            state.gauge.begin(now, left)
        return self._lower(now, state, health_step(left))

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
        if not any(self._paths.of((nic, way)) for way in range(2)):
            return False  # the usual speed has just been learned anew, which outdates what the flows have shown
        faster_at = min(self._nics[nic].answered_at, self._paths.exceeded_at((nic, suspicion.way), suspicion.left))
        if now - faster_at < 2 * self.settings.confirm_timeout:
            return False  # its probes do get through, in their turn
        if any(self._slow_partners(rival) > self._slow_partners(nic) == 1 for rival in suspicion.rivals):
            return False  # its partner has been slow with another NIC too
        rivals, lately = (self._nics[rival] for rival in suspicion.rivals), now - self.settings.confirm_timeout
        if not suspicion.stands_out and any(its.stood_out_at > max(its.healthy_at, lately) for its in rivals):
            return False  # the probe that would clear it may be waiting behind a slow one of that rival
        is_unbroken = now - self._nics[nic].suspected_since >= self.settings.confirm_timeout
        if len(self._seen.rivals.get(nic, ())) > 2 or not (suspicion.is_credible or is_unbroken):
            return False
        # A slow rank or trunk slows all NICs of a host, and no plan helps then.
        return not self._causes.is_whole_host(nic, suspicion.lasting_health, self.marked)

    def _slow_partners(self, nic: Nic) -> int:
        readings = (each for way in range(2) for each in self._paths.against((nic, way)).items())
        return len({partner for partner, each in readings if each.is_firm})

    def _confirmed(self, now: float, nic: Nic, left: float | None, is_firm: bool) -> float | None:
        """Tracks a suspicion, which is `left` in this window. Returns the NIC's health once it is confirmed."""
        if left is not None:
            suspicion = self._suspicions.setdefault(nic, Suspicion(now))
            suspicion.renew(now, left)
            # One direction decides. Outgoing is better: its load is known even if the probe cannot connect.
            suspicion.way = min(suspicion.way, *self._seen.ways[nic])
            suspicion.rivals |= self._seen.rivals.get(nic, frozenset()) - {nic}
            suspicion.lone_signs += nic in self._seen.suspects
            if suspicion.stands_out:
                self._nics[nic].stood_out_at = now
            suspicion.is_contested |= nic not in self.marked and self._causes.is_whole_host(nic, left, self.marked)
        elif nic not in self._suspicions:
            return None
        suspicion = self._suspicions[nic]
        suspicion.windows += 1
        suspicion.idle += left is None and self._seen.is_idle
        if suspicion.is_refuted or now - suspicion.renewed > self.settings.steady_up:
            del self._suspicions[nic]
            return None
        is_overdue = left is not None and is_firm and now - suspicion.since >= self.settings.confirm_timeout
        suspicion.is_verified |= nic in self._seen.verified
        if nic not in self.marked and self._has_likelier_rival(now, suspicion):
            return None
        if suspicion.is_verified and not suspicion.wants_probe and self._is_singled_out(nic, suspicion.health):
            return suspicion.health
        return suspicion.lasting_health if is_overdue and self._is_shown_by_flows(now, nic, suspicion) else None

    def _has_likelier_rival(self, now: float, suspicion: Suspicion) -> bool:
        """Whether a rival's probe was far slower, or is still under way. That of a dead NIC is the last to end."""
        rivals = [self._nics[other] for other in suspicion.rivals if other in self._suspicions]
        if len(suspicion.rivals) > 1 or now - suspicion.since >= self.settings.confirm_timeout:
            return False
        return suspicion.health > PROBE_DEGRADED and any(
            its.answered_at < suspicion.since or its.answer < suspicion.health / 2 for its in rivals
        )

    def _note_avoided(self, now: float, nic: Nic, state: NicState) -> None:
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
            state.forget_probes()

    def _shown_by_probes(self, now: float, nic: Nic, state: NicState) -> float | None:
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
        return best if best <= PROBE_DEGRADED and carried < max(PROBE_DEGRADED, 2 * best) else None

    def _is_shown_by_failover(self, now: float, nic: Nic, state: NicState) -> bool:
        """Whether failover keeps avoiding a NIC that is too fast for probes, which leaves no other evidence."""
        is_lasting = state.avoided_at == now and now - state.steadily_avoided_since >= self.settings.confirm_timeout
        return state.is_capped and is_lasting and not self._causes.is_whole_host(nic, 0.0, self.marked)

    def _loses_tie(self, now: float, nic: Nic, state: NicState) -> bool:
        """Whether a tied NIC is blamed. After a timeout all are, except those that probes have found healthy."""
        if nic not in self._seen.ties or state.healthy_at >= state.tied_since:
            return False
        rivals = [self._nics[other] for other in self._seen.rivals[nic] if other != nic and other in self._seen.ties]
        alone = bool(rivals) and all(its.healthy_at >= its.tied_since for its in rivals)
        return alone or now - state.tied_since >= self.settings.tie_timeout

    def _lower(self, now: float, state: NicState, left: float) -> bool:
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
        return state.set_health(now, left)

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
                self._recovery.take_probe_of_marked(now, state, way, probe, is_telling)
            elif state.avoided_since < math.inf and is_telling:
                self._recovery.note_probe(now, state, way, 1.0 if probe.is_capped else part)

    def _is_doubted(self, nic: Nic, way: int) -> bool:
        """Whether a slow probe may be the fault of this end."""
        if nic in self.marked:
            return True
        seen = self._seen
        is_accused = nic in self._suspicions or nic in seen.avoided or nic in seen.steady.tied
        is_accused = is_accused or self._slow_partners(nic) > 1
        return is_accused and (not self._paths.of((nic, way)) or bool(self._paths.against((nic, way))))

    def _wanted_probes(self, now: float, window: Window, backlog: float) -> set[Path]:
        """Returns the paths to probe: those of tied NICs, and of marked NICs that may have recovered."""
        settings = self.settings
        states = ((nic, self._nics[nic]) for nic in self._active)
        avoided = {nic for nic, state in states if state.avoided_at - state.avoided_since >= settings.steady_up / 4}
        uncertain = {nic for nic in self.marked if self._recovery.may_have_recovered(now, self._nics[nic], backlog)}
        wanted: set[Path] = set()
        # With `probing`, a tie that lasts becomes a suspicion.
        suspected = set(self._suspicions)
        asked = uncertain | (avoided - suspected) | (set() if self._probing else window.tied)
        for nic in asked | suspected:
            state, suspicion = self._nics[nic], self._suspicions.get(nic)
            ways = set(self._recovery.ways_to_probe(now, state) if nic in asked else ())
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
