"""The leader's view of the hosts' verdicts: finds NICs that perform below expectation, over spans of several lengths.

A large slowdown shows within a few windows, while a small one needs more. health.py draws the conclusions.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from theseus_py.healing.blame import (
    BUSY,
    FULL,
    Direction,
    Flows,
    Indices,
    Nic,
    Vector,
    Window,
    blame,
    cover_components,
    look,
    totals,
)
from theseus_py.healing.bursts import PAUSE_SECONDS, Bursts, bursts_in, fast_senders
from theseus_py.healing.capacity import Capacity, upper_quartile
from theseus_py.healing.history import stride_of
from theseus_py.healing.outlier import Outlier, Span
from theseus_py.healing.paths import MARGIN, Path, Paths
from theseus_py.healing.verdict import FINE, FLOW_COLUMNS, NIC_COLUMNS, SLOWER, STEADY, Guidance, Limits, Verdict

__all__ = ["Evidence", "Limits"]

# A verdict counts for this many windows, if no newer one comes.
_VALID_WINDOWS = 6
_FEW_HOSTS = 64
# Every host reports its flows to each watched NIC, so the number of hosts times watched NICs is bounded.
_WATCHED_FLOWS = 2048
_MIN_WATCHED = 8
# A NIC stays watched for this many windows after the last question, so that the guidance changes rarely.
_WATCH_WINDOWS = 25
# A NIC stands out if this part of the backlogged flows end at it, and there are this many.
_MIN_STRAGGLING_FLOWS = 6
_STRAGGLING_PART = 0.75
_FAR_BELOW_USUAL = 0.5  # a current speed below this fraction of the usual one may be the work of a single NIC
_EVEN_SECONDS = 8.0  # a network counts as evenly slow this long after a span has shown it, unless a NIC is fast again
_USUAL_TOLERANCE = 0.05  # the hosts are told of a new usual speed if it differs by this fraction
_NO_FLOWS = Flows(*(np.zeros(0, dtype=each) for each in (np.int64, np.int64, float, float, np.bool_, float)))


class Evidence:
    """The evidence of recent windows about a cluster's NICs.

    `ids` has the id of each NIC, hosts x rails, and 0 where a host has fewer. `capacity` is each NIC's bytes per
    second, or None to learn it. `usual` is a previously learned value, or 0. `paths` is told what the flows show of
    single paths.
    """

    def __init__(
        self, ids: Indices, capacity: NDArray[np.float64] | None, usual: float, limits: Limits, paths: Paths
    ) -> None:
        hosts, rails = ids.shape
        self._ids, self._limits = ids, limits
        self._order = np.argsort(ids.ravel())
        self._sorted_ids = ids.ravel()[self._order].astype(np.float64)
        self.capacity = Capacity(hosts, rails, capacity, usual)
        self.guidance = Guidance(usual=self.capacity.usual)
        self._verdicts: dict[int, tuple[int, Verdict]] = {}  # by host, with the window in which it came
        self._watched: dict[Nic, int] = {}  # the serial of the guidance that began each watch
        self._asked: dict[Nic, int] = {}  # the window of the last question
        self._expected = [self.capacity.of_nics for _ in limits.spans]  # what each span's speeds are relative to
        self._bursts: list[Bursts | None] = [None for _ in limits.spans]
        self.has_fast_bursts = False  # at any time so far
        # By direction and NIC: its bytes per second in the last of the shortest spans in which it was busy, and when.
        self._latest, self._latest_at = np.zeros((2, hosts, rails)), np.full((2, hosts, rails), -np.inf)
        self._nothing = look({}, np.zeros((hosts, rails)))
        self._looks = [self._nothing for _ in limits.spans]  # the latest evaluation of each span
        self._reported: tuple[Vector, Indices] = np.zeros(0), np.zeros(0, dtype=np.int64)  # NIC ids and their indices
        self._windows = 0
        self.is_idle = True  # no NIC had a backlog in the shortest span
        self.even_since = math.inf  # all NICs have been about equally slow since then
        self._even_at = -math.inf
        self._paths = paths
        self._unit = self.capacity.usual  # the speed that its measurements are fractions of
        self._times: deque[float] = deque(maxlen=limits.spans[-1][0] + _VALID_WINDOWS)  # of the last windows
        self._links: dict[int, bytes] = {}  # by host
        self._culprits: dict[tuple[int, int], int | None] = {}
        self._avoided_pairs: list[tuple[int, int]] = []
        self._witnesses: Sequence[Nic] = ()
        self.current = 0.0  # the bytes per second that the faster NICs last reached, while the usual speed is unknown
        self._marked: Mapping[Nic, float] = {}  # before this window
        self.outlier = Outlier(hosts, rails, limits.spans[0][0] + _VALID_WINDOWS)
        self._shortest: Span | None = None  # that of this window, if it has traffic
        # The estimated health of slow NICs: those that are certainly at fault, and those that are tied with another.
        self.suspects: dict[Nic, float] = {}
        self.ties: dict[Nic, float] = {}
        self.rivals: dict[Nic, frozenset[Nic]] = {}
        self.verified: set[Nic] = set()  # the suspects and ties that no other traffic can excuse
        self.ways: dict[Nic, set[int]] = {}  # the directions in which they are slow
        # The fewest NICs that explain the flows which failover avoids, beyond the marked ones.
        self.avoided: frozenset[Nic] = frozenset()

    @property
    def steady(self) -> Window:
        """Returns the evidence of the span that is long enough to measure a NIC's speed."""
        return self._looks[STEADY]

    @property
    def fine(self) -> Window:
        """Returns the evidence of the shortest long span."""
        return self._looks[FINE]

    @property
    def window_seconds(self) -> float:
        """Returns the mean length of the last windows."""
        return (self._times[-1] - self._times[0]) / (len(self._times) - 1) if len(self._times) > 1 else 0.0

    def is_doubtful(self, nic: Nic | None = None, bursts: Bursts | None = None) -> bool:
        """Returns whether a slowdown could have another cause than a fault of `nic`."""
        has_reference = self.capacity.is_known or (bursts is not None and bursts.is_fast)
        return not has_reference or len(self._marked) > (nic in self._marked)

    def explains_all(self, nic: Nic, others: Iterable[Nic]) -> bool:
        """Whether every slow or avoided flow ends at `nic` or at one of `others`."""
        ends = {host * self._ids.shape[1] + rail for host, rail in (nic, *others)}
        spans = (self._avoided_pairs, *(window.pairs for window in self._looks))
        return not any(ends.isdisjoint(pair) for pairs in spans for pair in pairs)

    def forget(self, marked: Iterable[Nic]) -> None:
        """Drops all windows, because the plans are about to change. The learned speed is kept."""
        self._verdicts.clear()
        self._looks = [self._nothing for _ in self._looks]
        self._guide(marked, self.guidance.epoch + 1)

    def add(
        self,
        now: float,
        verdicts: Mapping[int, Verdict],
        marked: Mapping[Nic, float],
        witnesses: Sequence[Nic],
        slow_paths: Iterable[Path],
    ) -> None:
        """Takes in the verdicts that came during one window, and compares the NICs with the health of `marked`.

        `witnesses` are watched as well. No NIC is blamed for the flows of `slow_paths`.
        """
        self._windows += 1
        self._times.append(now)
        self._note_evenness(now, None)
        culprits = dict.fromkeys(slow_paths) | self._paths.culprits(now)
        # Nobody asks about the destination of a path that no NIC is blamed for, but its readings need it watched.
        self._marked, self._witnesses = marked, [*witnesses, *(path[1] for path in culprits)]
        rails = self._ids.shape[1]
        self._culprits = {
            (src[0] * rails + src[1], dst[0] * rails + dst[1]): None if nic is None else nic[0] * rails + nic[1]
            for (src, dst), nic in culprits.items()
        }
        spans = len(self._looks)
        for host, verdict in verdicts.items():
            if verdict.links != self._links.get(host, b""):
                self._note_links(host, verdict.links)
            if verdict.epoch == self.guidance.epoch and len(verdict.nics) == len(verdict.flows) == spans:
                self._verdicts[host] = self._windows, verdict
        valid = [verdict for at, verdict in self._verdicts.values() if at > self._windows - _VALID_WINDOWS]
        # An agent seldom repeats an idle verdict, so each host's last one counts, however old it is.
        self.is_idle = not any(verdict.nics[0] for _, verdict in self._verdicts.values())
        answered = min((verdict.serial for verdict in valid), default=0)
        whole = np.zeros(self._ids.shape, dtype=np.bool_)
        for nic, serial in self._watched.items():
            whole[nic] = serial <= answered
        self.suspects, self.ties, self.rivals, self.ways = {}, {}, {}, {}
        self.verified, self._shortest = set(), None
        for number, (windows, _) in enumerate(self._limits.spans):
            # The hosts' windows are not in step with the leader's, so a small job looks twice as often as they do.
            stride = stride_of(windows) // (2 if len(self._ids) <= _FEW_HOSTS else 1)
            is_due = (self._windows + number) % max(1, stride) == 0
            if is_due or any(whole[nic] for nic in self._looks[number].questions if self._looks[number].unverified):
                self._looks[number] = self._look(number, valid, whole.ravel())
                self._note_paths(number, whole)
            self._note_suspects(number)
        self._clear_slow_hosts()
        if self.is_idle and self.has_fast_bursts:  # the next burst may be over before a new question is answered
            self._asked = {nic: at + 1 for nic, at in self._asked.items()}
        self._guide(marked, self.guidance.epoch)

    def find_outlier(self, at: float, named: Collection[Nic], limited: Collection[Nic]) -> dict[Nic, float]:
        """Follows `add`, with a time that includes pauses. Returns the speed of a NIC that flows prove faulty.

        Plans load the `limited` NICs less because of slow paths, which skews the flows as marks without a name do.
        """
        self.outlier.questions = []
        if self._shortest is None or (self.capacity.is_given and not self._paths.are_too_fast):
            return {}
        sent, rails = self._shortest.sent, self._ids.shape[1]
        nics = fast_senders(sent, self._limits.spans[0][0], self.capacity)
        if len(nics) and upper_quartile(sent[0, nics] / sent[2, nics]) < SLOWER * self.capacity.usual:
            nics = nics[:0]  # most are slow, so none explains all
        unnamed = {*self._marked, *limited}.difference(named)
        marks = ([host * rails + rail for host, rail in each] for each in (named, unnamed))
        found = self.outlier.take(at, self._shortest, nics, *marks)
        if self.outlier.questions:
            self._guide(self._marked, self.guidance.epoch)
        return found

    def _drop_stalls(self, flows: Flows, bursts: Bursts) -> None:
        """Forgets the slow flows that have just been fast, or a few stalls would add up to a slow path."""
        if stalled := [path for path, each in self._paths.readings.items() if not each.probes]:
            sources = [host * self._ids.shape[1] + rail for (host, rail), _ in stalled]
            rows = (flows.goodput >= FULL * bursts.goodput) & ~flows.avoided & np.isin(flows.src, sources)
            fast = set(map(self._path, zip(flows.src[rows].tolist(), flows.dst[rows].tolist(), strict=True)))
            for path in fast.intersection(stalled):
                self._paths.drop(path)

    def _note_links(self, host: int, links: bytes) -> None:
        self._links[host] = links
        ends, is_known = self._index(_table([links], 2))
        for pair in ends[:, is_known[0] & is_known[1]].T.tolist():
            self._paths.connect(*self._path(pair))

    def _path(self, pair: Sequence[int]) -> Path:
        rails = self._ids.shape[1]
        return divmod(pair[0], rails), divmod(pair[1], rails)

    def _note_paths(self, number: int, whole: NDArray[np.bool_]) -> None:
        """Passes on a span's slow flows, and what the NICs on slow paths carried."""
        window, paths, now = self._looks[number], self._paths, self._times[-1]
        age = now - self._times[max(0, len(self._times) - 2 - self._limits.spans[number][0])]
        # A short span may lie inside one burst.
        is_in_bursts = self._bursts[number] or any(each and each.is_fast for each in self._bursts)
        for (src, dst), (rate, *outrun) in zip(map(self._path, window.pairs), window.details, strict=True):
            if whole[dst] and paths.is_telling((src, dst)):  # other senders may have filled an unwatched NIC
                speeds = float(window.at_most[0][src]), float(window.at_most[1][dst])
                if is_in_bursts and min(speeds) >= SLOWER:
                    continue
                if self.has_fast_bursts and self._latest[0][src] >= FULL * self._expected[number][src] and number:
                    continue  # the span still has a stall that is over
                # A faster flow excuses no NIC if it may have run at another time, or if all flows are slow.
                if self._bursts[number] or self._expected[number][src] < _FAR_BELOW_USUAL * self.capacity.usual:
                    outrun[:] = False, False
                paths.take_flow(now, age, (src, dst), rate, speeds, outrun if number >= STEADY else ())
        if number == 0:
            for path in filter(paths.is_telling, map(self._path, self._avoided_pairs)):
                paths.take_avoided(now, age, path)
        if number == STEADY and window is not self._nothing and self.capacity.is_known:
            for nic, way in paths.ends:
                # The speeds are relative to the other NICs, which may all be slow.
                scale = self._expected[number][nic] / self.capacity.of_nics[nic]
                paths.show((nic, way), now - age, scale * window.speed(nic, way))

    def _note_evenness(self, now: float, is_even: bool | None) -> None:
        if is_even:
            self.even_since, self._even_at = min(self.even_since, now), now
        elif is_even is not None or now - self._even_at > _EVEN_SECONDS:
            self.even_since = math.inf

    def _look(self, number: int, verdicts: list[Verdict], whole: NDArray[np.bool_]) -> Window:
        if not any(verdict.nics[number] for verdict in verdicts):
            if number == 0:
                self.avoided, self._avoided_pairs = frozenset(), []
            return self._nothing
        sent, flows = self._tables(number, verdicts)
        bursts = self._bursts[number] = bursts_in(sent, number, self._limits, self.capacity)
        is_fast = bursts is not None and bursts.is_fast
        self.has_fast_bursts |= is_fast
        if number == 0:
            self.capacity.learn(sent, not self._marked, is_fast, self._bursts[-1].goodput if self._bursts[-1] else 0.0)
            self._note_usual()
            self._note_avoided(flows)
            self._note_straggler(flows)
            self._note_latest(sent, flows)
            self._shortest = Span(self._windows, sent, flows, whole)
            if bursts and is_fast:
                self._drop_stalls(flows, bursts)
        elif number >= FINE:
            self._note_evenness(self._times[-1], self.capacity.is_evenly_slow(sent / (bursts.busy if bursts else 1)))
        length = 1.0
        if bursts:
            sent, flows = sent / bursts.busy, bursts.without_pauses(flows)
            # Without a known speed, a NIC is compared with others whose flows overlap as much as its own.
            length = 1 / bursts.busy if self.capacity.is_known else 1.0
        if not self._marked and not ((flows.backlogged >= BUSY) | flows.avoided | whole[flows.dst]).any():
            return self._nothing
        expected = self._expected[number] = self.capacity.expected(sent, is_fast)
        self.current = float(expected.flat[0]) or self.current
        # A dead NIC stops the others, which leaves none to compare with. A short span may only have a lost packet.
        if number >= FINE and not expected.any() and not sent[0].any():
            expected = self._expected[number] = np.full(self._ids.shape, self.current)
        # The NICs that send to a slow one are slow too, and they may be most of those with a backlog.
        if (usual := self.capacity.of_nics).flat[0] * _FAR_BELOW_USUAL > expected.flat[0] and not bursts:
            window = blame(sent, flows, usual, self._limit(number), whole, self._culprits)
            if len(window.blamed) == 1 and not window.tied and len(window.pairs) > 1:
                self._expected[number] = usual
                return window
        if not expected.any():
            return self._nothing
        return blame(sent, flows, expected, self._limit(number), whole, self._culprits, length)

    def _tables(self, number: int, verdicts: list[Verdict]) -> tuple[Vector, Flows]:
        """Returns the `blame.totals` of what each NIC has sent in a span, and the flows that the hosts have chosen."""
        nics = _table([verdict.nics[number] for verdict in verdicts], NIC_COLUMNS)
        if not np.array_equal(nics[0], self._reported[0]):  # the same NICs report in most steps
            index, is_known = self._index(nics[0])
            self._reported = nics[0], np.where(is_known, index, self._ids.size)
        sent = np.zeros((3, self._ids.size + 1))  # the last column takes unknown NICs
        sent[:, self._reported[1]] = nics[1:]
        sent = sent[:, :-1]
        rows = _table([verdict.flows[number] for verdict in verdicts], FLOW_COLUMNS)
        if not rows.size:
            return sent, _NO_FLOWS
        ends, is_known = self._index(rows[:2])
        is_known = is_known[0] & is_known[1]
        (src, dst), (goodput, backlogged, avoided, load) = ends[:, is_known], rows[2:, is_known]
        return sent, Flows(src, dst, goodput, np.minimum(backlogged, 1.0), avoided > 0, load)

    def _note_latest(self, sent: Vector, flows: Flows) -> None:
        received = totals(flows.dst, flows.goodput, flows.backlogged, self._ids.size)
        for way, (moved, _, longest) in enumerate((sent, received)):
            np.divide(moved, longest, out=self._latest[way].ravel(), where=longest > 0)
            self._latest_at[way].ravel()[longest > 0] = self._times[-1]

    def _slow_ago(self, number: int, nic: Nic) -> float:
        """Returns the seconds since the latest traffic of a span's suspect; infinite if that was not slow."""
        limit, ways = SLOWER * self._expected[number][nic], self._looks[number].ways[nic]
        times = (float(self._latest_at[way][nic]) for way in ways if self._latest[way][nic] < limit)
        return self._times[-1] - max(times, default=-math.inf)

    def _index(self, ids: Vector) -> tuple[Indices, NDArray[np.bool_]]:
        """Returns the index of each NIC id, and whether the NIC is one of the cluster's."""
        place = np.minimum(np.searchsorted(self._sorted_ids, ids), len(self._order) - 1)
        return self._order[place], (self._sorted_ids[place] == ids) & (ids > 0)

    def _note_usual(self) -> None:
        """A lower usual speed would make a NIC seem faster than before, and so excuse it for its slow paths."""
        if abs(self.capacity.usual - self._unit) > MARGIN * self._unit:
            if self._unit:
                self._paths.forget_speeds()
            self._unit = self.capacity.usual

    def _note_avoided(self, flows: Flows) -> None:
        rails = self._ids.shape[1]
        pairs = list(zip(flows.src[flows.avoided].tolist(), flows.dst[flows.avoided].tolist(), strict=True))
        self._avoided_pairs = pairs
        marked = {host * rails + rail for host, rail in self._marked}
        sure, ties = cover_components([pair for pair in pairs if marked.isdisjoint(pair)], self._culprits)
        self.avoided = frozenset(divmod(nic, rails) for nic in (*sure, *ties))

    def _note_straggler(self, flows: Flows) -> None:
        """Adds to `avoided` the NIC at which most backlogged flows end, while no known speed can judge it."""
        if self.capacity.is_known or np.count_nonzero(flows.backlogged >= BUSY) < _MIN_STRAGGLING_FLOWS:
            return
        ends = np.array((flows.src, flows.dst))[:, flows.backlogged >= BUSY]
        counts = np.bincount(ends.ravel())
        if counts.max() >= _STRAGGLING_PART * ends.shape[1]:
            self.avoided |= {divmod(int(counts.argmax()), self._ids.shape[1])}

    def _limit(self, span: int) -> float:
        bursts = self._bursts[span]
        doubt = self._limits.doubt if self.is_doubtful(None, bursts) else 1.0
        return self._limits.threshold(bursts.grade if bursts else span, self.capacity.is_given) * doubt

    def _note_suspects(self, number: int) -> None:
        """Records the suspects of a span, using the shorter spans' evidence on the same NICs."""
        last, bursts = self._looks[number], self._bursts[number]
        if not last.pairs or (bursts and not self._have_most_just_sent()):
            return  # the span's bursts are over, and what a few NICs send now may be of another kind
        grade = bursts.grade if bursts else number
        for nic in last.blamed | last.tied:
            limit = self._limit(number)
            if bursts and self._slow_ago(number, nic) > PAUSE_SECONDS:  # one stall can outweigh all other bursts
                continue
            if grade < FINE and self.is_doubtful(nic, bursts):
                limit = min(limit, self._limits.severe)
            health = self._marked.get(nic, 1.0)
            most = _least(nic, last, last.at_most)
            less = self._limits.worse if grade >= FINE else self._limits.much_worse
            if most > limit or (health < 1 and most > less * health):
                continue
            # A tie goes to a marked NIC. Others are not judged by the longest span, which may be mostly out of date.
            if health == 1 and nic in last.tied and (grade > FINE or not last.rivals[nic].isdisjoint(self._marked)):
                continue
            shorter = self._looks[min(number, FINE) if health < 1 or number >= FINE else 0 : number + 1]
            left = most if bursts else min(_least(nic, last, each.at_least, each) for each in shorter)
            found = self.ties if nic in last.tied else self.suspects
            found[nic] = min(left, found.get(nic, 1.0))
            if nic in last.tied:
                self.rivals[nic] = last.rivals[nic]
            if nic not in last.unverified:
                self.verified.add(nic)
            self.ways.setdefault(nic, set()).update(last.ways[nic])

    def _have_most_just_sent(self) -> bool:
        senders = int((self._latest_at[0] >= self._times[-1] - PAUSE_SECONDS).sum())
        return self.capacity.are_most(senders) or self.capacity.are_only_two(senders)

    def _clear_slow_hosts(self) -> None:
        """Clears hosts whose NICs all seem equally slow. The cause lies elsewhere, and no plan would help."""
        for host, count in Counter(host for host, _ in self.suspects).items():
            if count > 1 and count == np.count_nonzero(self._ids[host]):
                nics = [nic for nic in self.suspects if nic[0] == host]
                if min(self.suspects[nic] for nic in nics) > self._limits.severe:
                    for nic in nics:
                        del self.suspects[nic]

    def _guide(self, marked: Iterable[Nic], epoch: int) -> None:
        """Updates the guidance. Open questions take precedence over marked NICs, and those over past questions."""
        before = self.guidance
        questions = [*self.outlier.questions, *(nic for window in self._looks for nic in window.questions)]
        self._asked = {nic: at for nic, at in self._asked.items() if at > self._windows - _WATCH_WINDOWS}
        self._asked |= dict.fromkeys(questions, self._windows)
        most = max(_MIN_WATCHED, _WATCHED_FLOWS // len(self._ids))
        wanted = list(dict.fromkeys([*questions[: most // 2], *marked, *questions, *self._witnesses, *self._asked]))[
            :most
        ]
        usual = self.capacity.usual
        is_same_speed = abs(usual - before.usual) <= _USUAL_TOLERANCE * usual
        if epoch == before.epoch and is_same_speed and self._watched.keys() == set(wanted):
            return
        self._watched = {nic: self._watched.get(nic, before.serial + 1) for nic in wanted}
        self.guidance = Guidance(before.serial + 1, epoch, usual, tuple(int(self._ids[nic]) for nic in wanted))


def _table(parts: list[bytes], columns: int) -> Vector:
    """Returns the columns of the hosts' tables, without malformed tables and rows."""
    data = b"".join(parts)
    if len(data) % (8 * columns):
        data = b"".join(part for part in parts if len(part) % (8 * columns) == 0)
    rows: Vector = np.frombuffer(data, dtype=np.float64).reshape(-1, columns)
    if rows.size and not (rows.min() >= 0 and rows.max() < np.inf):
        rows = rows[((rows >= 0) & (rows < np.inf)).all(axis=1)]
    return np.transpose(rows)


def _least(nic: Nic, window: Window, speeds: Direction, source: Window | None = None) -> float:
    """Returns a NIC's lowest speed in the directions with unexplained flows in `window`; 1 if there are none.

    `speeds` belong to `source`, if that is another window.
    """
    busy = (source or window).busy
    return min((float(speeds[way][nic]) for way in window.ways[nic] if busy[way][nic] > 0), default=1.0)
