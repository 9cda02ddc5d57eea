"""The real judges, leader and scheduling of probes, on a simulated network and clock."""

from __future__ import annotations

import gzip
import itertools
import json
import math
import os
import pathlib
import random
import types
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import numpy as np
from unit.python.simulated_network import Fault, Network, Nic, Shape

from theseus_py.agent.monitors.leader import Leader
from theseus_py.agent.monitors.messages import Directive, Report
from theseus_py.agent.peers.probe import PROBE_BYTES, PROBE_SECONDS, Measured, Path, Request, Turns, left_of
from theseus_py.healing.history import Counts
from theseus_py.healing.layout import Inventory, NicInfo
from theseus_py.healing.publish import Published
from theseus_py.healing.verdict import HostJudge, window_seconds

AGENT_RATE = 6e8  # what an agent can send
SWITCH_SECONDS = 0.3  # from a mark to its plan
STALE_SECONDS = 2.0  # failover tries a path again after this long
# The windows of jobs of up to 16, of 40, and of 64 or more hosts. The cost of a run is its number of windows.
WINDOWS = (0.02, 0.05, 0.08, 0.08, 0.08)


def nic_id(nic: Nic) -> int:
    return (nic[0] * 7919 + nic[1] * 104729) % 100003 + (1 << 47)


class Job:
    """The agents of a job.

    `given`: its NICs are virtual. `rdma`: the kernel does not count the job's traffic, so probes do not see it.
    """

    def __init__(
        self, shape: Shape, rate: float, seed: int = 0, *, given: bool = False, rdma: bool = False, window: float = 0.08
    ) -> None:
        self.shape, self.rate, self.given, self._rdma, self.window = shape, rate, given, rdma, window
        self._reach = math.inf if given else AGENT_RATE / rate
        self.can_probe = self._reach > 1
        self._draw, self._noise = random.Random(seed), np.random.default_rng(seed)
        self._names = [str(host) for host in range(shape.hosts)]
        self.nics = {nic_id((h, r)): (h, r) for h in range(shape.hosts) for r in range(shape.rails)}
        infos = [
            [NicInfo(nic_id((h, r)), f"eth{r}", f"10.0.{h}.{r}", rate * given) for r in range(shape.rails)]
            for h in range(shape.hosts)
        ]
        self._inventories = [msgspec.json.encode(Inventory("", 1, True, tuple(own))).decode() for own in infos]
        self._judges = [HostJudge({nic.id: nic.rate for nic in own if given}) for own in infos]
        self._paths = [path for bundle in shape.bundles(healed=True) for path in bundle]
        self._ends = np.array([[nic_id(nic) for nic in path] for path in self._paths]).T
        self.leader = Leader(self._names, Published(), 0)
        self._turns = Turns()
        self._running: list[tuple[float, Request, tuple[Any, ...] | None]] = []
        self._rows: dict[str, dict[tuple[str, int], tuple[Any, ...]]] = {name: {} for name in self._names}
        self.now = 0.0
        self._planned: dict[Any, float] = {}
        self._switch_at = math.inf
        self._stale: dict[Any, float] = {}  # until when failover avoids paths that need not be avoided
        self._network = Network(shape, (), {})
        self._all_faults: set[Fault] = set()
        self._were_faulty: dict[Nic, set[int]] = {}  # with the directions, since the NIC was last unmarked
        self.ever_marked: set[Nic] = set()
        self.unroutable: Counter[Any] = Counter()  # probes, by path
        self.trace: list[tuple[float, str]] = []
        self.set_faults(())

    @property
    def marked(self) -> dict[Nic, float]:
        return {} if self.leader.monitor is None else self.leader.monitor.marked

    @property
    def named(self) -> dict[Nic, str]:
        return {self.nics[each["id"]]: each["direction"] for each in self.leader.directive.slow}

    @property
    def planned(self) -> dict[Nic, float]:
        health = np.ones((1, 1)) if self.leader.monitor is None else self.leader.monitor.planned
        return {(host, rail): float(health[host, rail]) for host, rail in np.argwhere(health < 1).tolist()}

    @property
    def speed(self) -> float:
        """Returns the rate at which the job's hosts send, as a fraction of the healthy one."""
        networks = self._network, Network(self.shape, (), {})
        now, healthy = (sum(seen.moved for seen in each.flows.values()) for each in networks)
        return now / healthy

    @property
    def causes(self) -> list[tuple[str, tuple[Any, ...]]]:
        """Returns the kind of each cause that the hosts are told of, with its NICs or its groups of hosts."""
        found = []
        for each in self.leader.directive.causes:
            sides = tuple(tuple(int(place["host"]) for place in side) for side in each["sides"])
            found.append((each["kind"], sides or tuple(self.nics[nic["id"]] for nic in each["nics"])))
        return found

    @property
    def is_slowed(self) -> bool:
        """Whether the faults would make the job's usual plan at least twice as slow."""
        healthy, faulty = (Network(self.shape._replace(failover=False), its, {}) for its in ((), self.faults))
        return (
            max(seen.moved for seen in faulty.flows.values()) <= max(seen.moved for seen in healthy.flows.values()) / 2
        )

    @property
    def is_calm(self) -> bool:
        return not (self.planned or self.named or self.causes)

    def set_faults(self, faults: Sequence[Fault]) -> None:
        self.faults, bad = tuple(faults), self._network.bad
        self._all_faults.update(faults)
        self._stale = {path: until for path, until in self._stale.items() if until > self.now}
        self._stale |= dict.fromkeys(bad - Network(self.shape, faults, self._planned).bad, self.now + STALE_SECONDS)
        self._network = Network(self.shape, self.faults, self._planned, self._stale)
        self._seen = np.array([self._network.flows.get(path, (0, 0, 0)) for path in self._paths], dtype=float).T
        self.trace.append((round(self.now, 2), f"faults {self.faults}, plan for {self._planned}"))

    def change_leader(self, *, is_restarted: bool) -> None:
        """The new leader has the published map, and the last directive unless its agent has just restarted."""
        slow_nics = {nic_id(nic): left for nic, left in self.planned.items()}
        usual = self.leader.monitor.usual
        published: Any = types.SimpleNamespace(slow_nics=slow_nics, capacity=usual, healing=1, defined={"nic_health"})
        last = self.leader.directive
        self.leader = Leader(self._names, published, last.session + 1000, Directive() if is_restarted else last)
        self.trace.append((round(self.now, 2), f"new leader, restarted {is_restarted}"))
        self._step()

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Returns whether `until` came true. No healthy part may be named meanwhile."""
        end = self.now + seconds
        while self.now < end and not until():
            self._step()
            self._check_nics()
            self._check_causes()
        return bool(until())

    def _check_nics(self) -> None:
        self._were_faulty = {nic: ways for nic, ways in self._were_faulty.items() if nic in self.marked}
        for fault in (each for each in self.faults if each.kind == "nic"):
            self._were_faulty.setdefault(fault.where, set()).update(fault.ways if fault.left else (0, 1))
        for nic, direction in self.named.items():
            ways = {"send": {0}, "receive": {1}, "both": {0, 1}}[direction]
            faulty = self._were_faulty.get(nic, set())
            is_true = ways <= faulty if len(self._all_faults) == 1 else ways & faulty or self._is_cut_off(nic, ways)
            assert is_true, self.story(f"the healthy {nic} is named")

    def _is_cut_off(self, nic: Nic, ways: set[int]) -> bool:
        """Whether several faults of the network slow a NIC's paths to three hosts, or to all, as its fault would."""
        network = [fault for fault in self._all_faults if fault.kind in ("path", "trunk")]
        paths = [path for bundle in self.shape._replace(ring=False).bundles() for path in bundle]
        slow = ([p for p in paths if p[way] == nic and any(fault.links(p) for fault in network)] for way in ways)
        return len(network) > 1 and any(len(each) >= min(3, self.shape.hosts - 1) for each in slow)

    def _check_causes(self) -> None:
        network = [fault for fault in self._all_faults if fault.kind in ("path", "trunk")]
        for kind, parts in self.causes:
            if kind == "path":
                is_true = any(fault.links(parts) for fault in network)
            elif kind == "trunk":
                across = [path for path in self._paths if {path[0][0] in side for side in parts} == {True, False}]
                is_true = any(fault.links(path) for fault in network for path in across)
                if len(network) == 1:
                    is_true = network[0].kind == "trunk" and all(
                        len({host in network[0].where for host in side}) == 1 for side in parts
                    )
            elif kind == "rank":
                is_true = any(its.kind == kind and its.where in parts[0] for its in self._all_faults)
            else:
                is_true = any(self._is_among(fault, kind, parts) for fault in self._all_faults)
            assert is_true, self.story(f"the healthy {kind} {parts} is named")

    def _is_among(self, fault: Fault, kind: str, nics: Sequence[Nic]) -> bool:
        """Whether a fault is one of those that a cause of the kind `host` or `unsure` allows."""
        if fault.kind == "nic":
            return fault.where in nics
        if fault.kind == "rank":
            return fault.where in {host for host, _ in nics}
        if kind == "host":
            return any(self._is_cut_off(nic, {0, 1}) for nic in nics)
        return any(fault.links(path) for path in self._paths if not set(nics).isdisjoint(path))

    def story(self, what: str) -> str:
        speed = f"{self.rate:g} B/s, window {self.window}, can probe {self.can_probe}, rdma {self._rdma}"
        return "\n".join((f"{what}: {self.shape}, {speed}", *map(str, self.trace)))

    def _step(self) -> None:
        directive = self.leader.directive
        window = max(self.window, directive.window or window_seconds(self.shape.hosts))
        self.now += window
        if self.now >= self._switch_at:
            self._planned, self._switch_at = self.planned, math.inf
            self.set_faults(self.faults)
        elif any(until <= self.now for until in self._stale.values()):
            self.set_faults(self.faults)
        self._end_probes()
        columns = *self._ends, *self._traffic(window)
        payloads, count = {}, len(self._paths) // self.shape.hosts
        for host, (name, judge) in enumerate(zip(self._names, self._judges, strict=True)):
            own = Counts(*(column[host * count : (host + 1) * count] for column in columns), window)
            verdict = judge.step(own, directive.guidance)
            report = Report(directive.session, self._inventories[host], verdict, tuple(self._rows[name].values()))
            payloads[name] = msgspec.msgpack.encode(report)
        before = self.named, self.causes
        if self.leader.step(self.now, payloads):
            self._switch_at = min(self._switch_at, self.now + SWITCH_SECONDS)
            self.ever_marked |= self.marked.keys()
            self.trace.append((round(self.now, 2), f"marked {self.marked}, to plan for {self.planned}"))
        if before != (self.named, self.causes):
            self.trace.append((round(self.now, 2), f"named {self.named}, causes {self.causes}"))
        for flow, request in self.leader.wanted_probes().items():
            if self._turns.take(request, self.now):
                self.leader.probe_begun(flow, request)
                self._begin_probe(request)

    def _traffic(self, window: float) -> tuple[Any, Any, Any]:
        """Returns each path's bytes and seconds of backlog in the window that ends now, and whether it is avoided."""
        moved = self._seen[0] * self.rate * window * self._noise.lognormal(-0.01, 0.15, len(self._paths))
        return moved, self._seen[1] * window, self._seen[2] > 0

    def _probe(self, path: Any, share: float) -> tuple[float, float, float]:
        return self._network.probe(path, self._reach, share)

    def _begin_probe(self, request: Request) -> None:
        (probe, others, seconds), *references = map(self._measure, request.paths)
        left = left_of(probe, references[0][0] if references else None)
        end = self.now + seconds + sum(each[2] for each in references)
        alone = references[0][0].rate if references else 0.0
        row = None if left is None else (request.dst, request.rail, *left, round(end * 1e9), *others, alone)
        self._running.append((end, request, row))
        if os.environ.get("THESEUS_TEST_SEEDS"):
            ends = " > ".join(address[5:] for address in request.paths[0])
            parts = [round(each / self.rate, 3) for each in (probe.rate, *others)]
            self.trace.append((round(self.now, 2), f"probe {ends}: {parts if left else 'discarded'}"))

    def _measure(self, path: Path) -> tuple[Measured, list[float], float]:
        source, destination = (tuple(map(int, address.split(".")[2:])) for address in path)
        if not self.shape.has_route((source, destination)):
            self.unroutable[source, destination] += 1
        share = self._draw.choice((0.15, 0.5, 1.0))
        rate, *others = self._probe((source, destination), share)
        # An agent that is short of CPU time measures too little.
        rate *= self.rate * (
            self._draw.uniform(0.3, 0.8) if self._draw.random() < 0.05 else self._draw.uniform(0.92, 1)
        )
        others = [0.0 if self._rdma else each * self.rate for each in others]
        return Measured(rate, max(others)), others, min(PROBE_SECONDS, PROBE_BYTES / rate if rate else math.inf)

    def _end_probes(self) -> None:
        for _, request, row in (each for each in self._running if each[0] <= self.now):
            self._turns.done(request)
            if row is not None:
                self._rows[request.src][row[:2]] = row
        self._running = [each for each in self._running if each[0] > self.now]


class Training(Job):
    """A job whose healthy step takes `step` seconds, and sends for the fraction `share` of them.

    A NIC's flows share it unfairly, and about every tenth second of traffic one host stalls for a window.
    `heals`: the job follows the plans, which it does not under `theseus run --watch`.
    """

    def __init__(
        self, shape: Shape, rate: float, seed: int, *, step: float, share: float, heals: bool, window: float
    ) -> None:
        self.step, self.share, self.heals = step, share, heals
        self.steps = 0.0  # the first half of each is its burst
        self.paused_until = 0.0
        super().__init__(shape, rate, seed, rdma=rate > AGENT_RATE, window=window)
        self._sources = np.unique(self._ends[0], return_inverse=True)[1]
        self._luck, self._drawn_at = np.ones(len(self._paths)), -math.inf

    def set_faults(self, faults: Sequence[Fault]) -> None:
        if not self.heals:
            self._planned = {}
        super().set_faults(faults)
        self._burst = self.step * self.share / max(self.speed, 1e-4)

    def run_steps(self, steps: float, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Runs for so many steps or seconds, whichever is longer. Returns whether `until` came true."""
        steps, seconds = self.steps + steps, self.now + seconds
        self.run(math.inf, lambda: until() or (self.steps >= steps and self.now >= seconds))
        return bool(until())

    def story(self, what: str) -> str:
        return super().story(f"{what}: step {self.step} s, share {self.share}, heals {self.heals}")

    def _traffic(self, window: float) -> tuple[Any, Any, Any]:
        (moved, backlogged, avoided), waited = self._seen, np.zeros(len(self._paths))
        left = window if self.now > self.paused_until else 0.0
        while left > 1e-9:
            half, done = divmod(2 * self.steps, 1)
            length = self.step * (1 - self.share) if half % 2 else self._burst
            end = min(1.0, done + left / length)
            if not half % 2:
                waited += length * np.clip(backlogged - done, 0, end - done)
            left, self.steps = left - (end - done) * length, (half + end) / 2
        if not waited.any():
            return waited, waited, waited > 0
        if self.now > self._drawn_at + 0.5:
            self._luck, self._drawn_at = self._noise.lognormal(0, 0.3, len(waited)), self.now
        fair = self.rate * waited * moved / np.maximum(backlogged, 1e-9)
        sums = [np.bincount(self._sources, each)[self._sources] for each in (fair, fair * self._luck)]
        moved = fair * self._luck * sums[0] / np.maximum(sums[1], 1e-9) * self._noise.lognormal(0, 0.1, len(waited))
        if self._draw.random() < window / 10:
            host = self._draw.randrange(self.shape.hosts)
            waited[np.array([host in (src[0], dst[0]) for src, dst in self._paths]) & (waited > 0)] = window
        return moved, waited, avoided > 0

    def _probe(self, path: Any, share: float) -> tuple[float, float, float]:
        is_sending = self.steps % 1 < 0.5 and self.now > self.paused_until
        return super()._probe(path, share) if is_sending else (min(self._reach, self._network.speed(path)), 0.0, 0.0)


class Recorded(Job):
    """Replays the flow counters of a job on the virtual cluster (recorded/README.md). Its probes are simulated."""

    def __init__(self, file: pathlib.Path) -> None:
        record = json.loads(gzip.decompress(file.read_bytes()))
        super().__init__(
            Shape(record["hosts"], record["rails"], False, False, False, False), record["rate"], window=0.02
        )
        self.nic, self.phases = tuple(record["nic"]), record["phases"]
        self._paths = [(src, dst) for src, dst in itertools.permutations(self.nics.values(), 2) if src[0] != dst[0]]
        self._ends = np.array([[nic_id(nic) for nic in path] for path in self._paths]).T
        self._totals = {
            self._paths.index((tuple(src), tuple(dst))): np.cumsum(columns, axis=1, dtype=float)
            for src, dst, *columns in record["flows"]
        }

    def _traffic(self, window: float) -> tuple[Any, Any, Any]:
        counts = np.zeros((3, len(self._paths), 2))
        for row, (times, *totals) in self._totals.items():
            counts[:, row] = [np.interp((1e3 * (self.now - window), 1e3 * self.now), times, each) for each in totals]
        moved, waited, avoided = counts[:, :, 1] - counts[:, :, 0]
        return moved, waited / 1e6, avoided > 0

    def _probe(self, path: Any, share: float) -> tuple[float, float, float]:
        return self._network.speed(path), 0.0, 0.0
