"""The leader's part of the healing monitor: turns the hosts' reports into NIC health. Does no I/O."""

from __future__ import annotations

import logging
import math
import statistics
from collections import deque
from collections.abc import Collection, Mapping, Sequence

import msgspec

from theseus_py.agent.monitors.messages import Directive, Memory, ProbeRow, Report
from theseus_py.agent.monitors.probe_budget import RESULT_SECONDS, ProbeBudget
from theseus_py.agent.peers.probe import Path, Request
from theseus_py.healing.blame import AnyFlow, Nic, ends_of, flow_between
from theseus_py.healing.causes import Cause
from theseus_py.healing.health import Monitor
from theseus_py.healing.layout import Inventory, Layout
from theseus_py.healing.paths import Probe
from theseus_py.healing.publish import HEALTH, Cluster, Published
from theseus_py.healing.suspicion import PROBE_HEALTHY
from theseus_py.healing.verdict import Verdict, window_seconds

__all__ = ["Leader"]

_log = logging.getLogger(__name__)
_FILLED_BY_A_PROBE = 250e6  # bytes per second that Python can reliably send
_NEARLY_FILLED = 0.7  # a NIC of which an agent can send this much is judged by what the agent can send
_MOST_BURST_GAIN = 3.0  # a reference that is slower still has met a fault
# An agent that is short of CPU time reads much of a probe at once, which then seems far faster than any flow has been.
_IMPOSSIBLE_GAIN = 20.0
_VERY_SLOW = 1e6  # bytes per second, below which the windows for an unknown speed are too short to learn it
_FEWEST_REFERENCES = 3  # of which the median tells whether one is fast
_SLOW_NICS_SHOWN = 64
_SPEED_CHANGE = 0.02  # of a slow NIC's measured speed, for a new directive
_REPORTS = msgspec.msgpack.Decoder(Report)


class Leader:
    """`hosts` are the job's members. `published` is the state to continue from. `session` must be new to the hosts.

    `last` is the last directive of the leader before, which says which of the published NICs it had named.
    """

    def __init__(self, hosts: Sequence[str], published: Published, session: int, last: Directive | None = None) -> None:
        self.hosts = tuple(hosts)
        self._numbers = {host: number for number, host in enumerate(hosts)}
        self._published = published
        self._inventories: dict[str, tuple[str, Inventory]] = {}  # with the text that it came as
        self._probed: dict[tuple[str, str, int], int] = {}  # when the last probe ended, by the clock of its source
        self._probing: dict[tuple[str, str, int], AnyFlow] = {}
        self._awaited: dict[tuple[str, str, int], float] = {}  # when the probes without a result yet began
        self._references: deque[float] = deque(maxlen=8)  # the latest, in bytes per second
        self._has_old_reference: dict[tuple[str, str, int], bool] = {}  # of the probes without a result yet
        self._reference_of: dict[tuple[str, str, int], AnyFlow] = {}  # likewise
        self._fastest = 0.0  # the highest `Monitor.current` so far
        self._budget = ProbeBudget()
        self._now = 0.0
        self._has_planned = published.healing != 0
        self._last = last or Directive()
        self._memory = Memory()  # of all hosts, since the leader may be new to the job
        self._causes: tuple[Cause, ...] = ()  # those in the directive
        self._speeds: dict[Nic, float] = {}  # likewise
        self._malformed: set[str] = set()
        self.layout: Layout | None = None
        self.monitor: Monitor | None = None  # exists once all hosts have reported their NICs
        self.cluster = Cluster(len(hosts), 0)
        self.directive = Directive(session)
        self.outdated: list[str] = []  # the hosts whose last report answered an older directive
        self.is_idle = True  # whether no report of the last step showed traffic

    def step(self, now: float, payloads: Mapping[str, bytes], relieved: Collection[int] = ()) -> bool:
        """Processes the reports that came since the last step, by host. Returns whether the health map changed.

        `relieved` has the ids of the NICs around which the net plugin has detours.
        """
        self._now = now
        reports = self._decode(payloads)
        is_rebuilt = self._take_inventories(reports)
        session, serial = self.directive.session, self.directive.guidance.serial
        self.outdated = [
            host for host, its in reports.items() if (its.session, its.verdict.serial) != (session, serial)
        ]
        monitor = self.monitor
        if monitor is None:
            return False
        self._fastest = max(self._fastest, monitor.current)
        verdicts: dict[int, Verdict] = {}
        probes: dict[AnyFlow, Probe] = {}
        for host, report in reports.items():
            if report.session == session:
                verdicts[self._numbers[host]] = report.verdict
            for row in report.probes:
                probes |= self._probe_result(host, row, monitor)
        self.is_idle = all(verdict.is_idle for verdict in verdicts.values())
        for nic in monitor.note_relieved(now, [each for each in monitor.marked if monitor.ids[each] in relieved]):
            self._budget.refund(now, nic)
        changed = monitor.hear(now, verdicts, probes) is not None
        # The plans in use may avoid paths of which a new monitor knows nothing.
        changed |= is_rebuilt and (bool(monitor.marked) or self._has_planned)
        self._has_planned |= changed
        is_outdated = monitor.guidance != self.directive.guidance or monitor.causes != self._causes
        is_outdated |= any(
            abs(self._speeds.get(nic, 0) - its) > _SPEED_CHANGE * its for nic, its in monitor.speeds.items()
        )
        if changed or is_outdated or not self.directive.rate / 2 <= self._rate() <= 2 * self.directive.rate:
            self._direct(session)
        return changed

    def _direct(self, session: int) -> None:
        assert self.layout is not None and self.monitor is not None
        self._speeds = self.monitor.speeds
        slow = self.layout.slow_nics(self.monitor.marked, self.monitor.reported, self._speeds)[:_SLOW_NICS_SHOWN]
        # Health is a fraction of this, which is a guess until a lasting backlog has measured the NICs.
        usual = float(self.monitor.capacity.max() or self.monitor.current)
        usual = usual if self.monitor.knows_capacity else self._guess_capacity(0.0, usual)
        slow = [each | {"usual": usual} for each in slow]
        self._causes = self.monitor.causes
        others = [self.layout.describe(each) for each in self._causes if each.kind != "nic"][:_SLOW_NICS_SHOWN]
        rate = self._rate()
        window = window_seconds(len(self.hosts), rate)
        self.directive = Directive(session, self.monitor.guidance, tuple(slow), window, tuple(others), rate)

    def _rate(self) -> float:
        """Returns the bytes per second that windows and probes must fit; 0: unknown."""
        assert self.layout is not None and self.monitor is not None
        if self.layout.capacity is not None:
            return float(self.layout.capacity.max())
        return self.monitor.usual or (self.monitor.current if self.monitor.current < _VERY_SLOW else 0.0)

    def _decode(self, payloads: Mapping[str, bytes]) -> dict[str, Report]:
        reports = {}
        for host, payload in payloads.items():
            try:
                if host in self._numbers:
                    reports[host] = _REPORTS.decode(payload)
            except (ValueError, msgspec.DecodeError, RecursionError) as error:
                self._reject(host, error)
        return reports

    def _reject(self, host: str, error: Exception) -> None:
        if host not in self._malformed:
            self._malformed.add(host)
            _log.warning("malformed report from %s; do all hosts run the same version? %s", host, error)

    def _take_inventories(self, reports: Mapping[str, Report]) -> bool:
        """Builds a new monitor if the job's NICs have changed, and returns whether it did."""
        is_new = False
        for host, report in reports.items():
            if report.memory is not None:
                known, told = self._memory, report.memory
                self._memory = Memory(
                    told.health | known.health, known.capacity or told.capacity, known.slow or told.slow
                )
            if report.inventory and report.inventory != self._inventories.get(host, ("",))[0]:
                try:
                    self._inventories[host] = report.inventory, msgspec.json.decode(report.inventory, type=Inventory)
                    is_new = True
                except (ValueError, msgspec.DecodeError) as error:
                    self._reject(host, error)
        if not is_new or len(self._inventories) < len(self.hosts):
            return False
        layout = Layout(self.hosts, [self._inventories[host][1] for host in self.hosts])
        if layout.rails == 0:
            return False
        if self.monitor is None or self.layout is None:
            health, usual = self._published.slow_nics, self._published.capacity or self._memory.capacity
            named = self._last.slow
            if not health and HEALTH not in self._published.defined:  # else this log knows better
                health, named = self._memory.health, self._memory.slow
        else:
            health = {self.layout.nic(nic).id: left for nic, left in self.monitor.marked.items()}
            usual, named = self.monitor.usual, self.directive.slow
        self.layout = layout
        nics = tuple(map(tuple, layout.ids.tolist()))
        self.cluster = Cluster(len(self.hosts), layout.rails, layout.ranks_per_host, nics, layout.is_shared)
        self.monitor = Monitor(
            len(self.hosts),
            layout.rails,
            layout.capacity,
            health=layout.by_place(health),
            usual=usual,
            ids=layout.ids,
            probing=True,
            shared=all(inventory.shared for inventory in layout.inventories),
        )
        self.monitor.inherit(layout.named(named))
        self._probing.clear()
        self._direct(self.directive.session + 1)
        return True

    # --- Probes.

    def wanted_probes(self) -> dict[AnyFlow, Request]:
        """Returns the probes to ask for. While the NICs' speed is unknown, each gets a healthy path as a reference."""
        monitor, layout = self.monitor, self.layout
        if monitor is None or layout is None:
            return {}
        requests = {}
        for flow in monitor.probes:
            source, destination = ends_of(flow)
            # A result names neither the destination's NIC nor the reference, so it must not be taken for the next one.
            key = self.hosts[flow.src], self.hosts[flow.dst], flow.rail
            may_differ = self._probing.get(key, flow) != flow or key in self._reference_of
            if may_differ and self._now - self._awaited.get(key, -math.inf) < RESULT_SECONDS:
                continue
            paths = [(source, destination)]
            if _needs_reference(monitor, source):
                paths += _references(monitor, source, destination)[:1]
                # Beside a marked NIC there may be no reference left. Earlier ones then stand in.
                if len(paths) == 1 and not (monitor.capacity[source] or self._references):
                    continue
            addresses = tuple(Path(layout.nic(here).address, layout.nic(there).address) for here, there in paths)
            reference = paths[1][0][1] if len(paths) > 1 else None
            requests[flow] = Request(self.hosts[flow.src], self.hosts[flow.dst], flow.rail, reference, addresses)
        allowed = self._budget.allow(self._now, list(requests), monitor.marked, monitor.settings.trial, monitor.named)
        return {flow: requests[flow] for flow in allowed}

    def probe_begun(self, flow: AnyFlow, request: Request) -> None:
        self._probing[request.flow], self._awaited[request.flow] = flow, self._now
        assert self.monitor is not None
        lacks_reference = request.reference is None and _needs_reference(self.monitor, ends_of(flow)[0])
        is_of_marked = not self.monitor.marked.keys().isdisjoint(ends_of(flow))
        self._has_old_reference[request.flow] = lacks_reference and bool(self._references) and not is_of_marked
        self._reference_of.pop(request.flow, None)
        if request.reference is not None:
            self._reference_of[request.flow] = flow_between(*_references(self.monitor, *ends_of(flow))[0])
        self._budget.begin(self._now, flow, request.reference is not None, self.monitor.current)

    def _probe_result(self, host: str, row: ProbeRow, monitor: Monitor) -> dict[AnyFlow, Probe]:
        """Returns a new result as a fraction of its reference probe, or of the NIC's capacity.

        A fast reference is a result too, since it clears the NICs at its ends.
        """
        dst, rail, rate, reference, at, *others, reference_alone = row
        key = host, dst, rail
        flow = self._probing.get(key)
        is_new, self._probed[key] = self._probed.get(key) != at, at
        if flow is None or not is_new:
            return {}
        self._awaited.pop(key, None)
        self._budget.finish(self._now, flow, rate, others)
        reference_flow = self._reference_of.pop(key, None)
        only_clears = self._has_old_reference.pop(key, False) or (reference_flow is not None and not reference)
        # If both are that fast, the flows are slow because of their ranks.
        if reference and self._fastest >= _VERY_SLOW and min(rate, reference) <= _IMPOSSIBLE_GAIN * self._fastest:
            if rate > _IMPOSSIBLE_GAIN * self._fastest:
                return {}
            if reference > _IMPOSSIBLE_GAIN * self._fastest:
                reference = None
        if reference and reference / _NEARLY_FILLED < rate <= _MOST_BURST_GAIN * monitor.current:
            reference = rate  # the reference may have passed a slow NIC that is not marked yet
        capacity = float(monitor.capacity[flow.src, rail])
        if not monitor.knows_capacity:
            capacity = self._guess_capacity(reference or 0.0, capacity or monitor.current)
        # All NICs may have slowed since the last reference.
        if only_clears and not _NEARLY_FILLED * capacity <= rate + max(others) <= _IMPOSSIBLE_GAIN * capacity:
            return {}
        if not capacity:
            return {}
        is_fast = len(self._references) >= _FEWEST_REFERENCES and reference_alone >= PROBE_HEALTHY * max(capacity, rate)
        cleared = {reference_flow: Probe(1.0)} if reference_flow and reference and is_fast else {}
        return {flow: self._as_fractions(flow, (rate, *others), reference, capacity)} | cleared

    def _as_fractions(self, flow: AnyFlow, rates: Sequence[float], reference: float | None, capacity: float) -> Probe:
        # A reference shows how much an agent can send now. The probe of a virtual NIC reports its rate at any speed.
        assert self.layout is not None and self.monitor is not None
        most = reference or (capacity if self.layout.is_virtual else _FILLED_BY_A_PROBE)
        marked = [(way, nic) for way, nic in enumerate(ends_of(flow)) if nic in self.monitor.marked]
        if most >= _NEARLY_FILLED * capacity:
            # Measured against a low reference, a NIC that stays at a half would seem to recover again and again.
            is_still_slow = marked and reference and rates[0] < PROBE_HEALTHY * most
            capacity = most = capacity if is_still_slow else min(capacity, most)
        probe = Probe(*(min(1.0, each / capacity) for each in (*rates, most)))
        for way, nic in marked:
            if probe.carried(way) >= PROBE_HEALTHY:
                self._budget.refund(self._now, nic, way)
        return probe

    def _guess_capacity(self, reference: float, current: float) -> float:
        """Returns a NIC's speed while no lasting backlog has measured it.

        Short flows seem faster than a NIC is, by the bursts that its token bucket lets through. Probes leave those out,
        but vary beside the job's traffic, so several references count.
        """
        if reference:
            self._references.append(reference)
        if not self._references or current > _FILLED_BY_A_PROBE:
            return max(reference, current)
        return max(statistics.median(self._references), current / _MOST_BURST_GAIN)


def _needs_reference(monitor: Monitor, source: Nic) -> bool:
    """A reference leads to the same host, which no other NIC may reach where there is no switch."""
    guess = float(monitor.capacity[source]) or monitor.current
    is_measurable = monitor.knows_capacity or (guess and monitor.is_cabled(source))
    return not is_measurable and _NEARLY_FILLED * guess <= _FILLED_BY_A_PROBE


def _references(monitor: Monitor, source: Nic, destination: Nic) -> list[tuple[Nic, Nic]]:
    """Returns the paths from the source's other NICs to the same host that are healthy at both ends."""
    rails = range(monitor.ids.shape[1])
    pairs = [((source[0], here), (destination[0], there)) for here in rails if here != source[1] for there in rails]
    pairs = [pair for pair in pairs if pair[0][1] == pair[1][1] or monitor.connects(*pair)]
    usable = [pair for pair in pairs if all(monitor.ids[nic] and nic not in monitor.marked for nic in pair)]

    def order(pair: tuple[Nic, Nic]) -> tuple[bool, ...]:
        is_suspected = any(nic in monitor.suspected for nic in pair)
        # The destination of a probe across rails may be healthy, but it may be the slow NIC as well.
        return is_suspected, pair[1] == destination, not monitor.connects(*pair), pair[0][1] != pair[1][1]

    return sorted(usable, key=order)
