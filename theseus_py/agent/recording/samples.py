"""Sums the hosts' pulses into samples, and keeps their number small. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from statistics import fmean, median

from theseus_py.agent.recording.messages import Process, Pulse
from theseus_py.record import Sample

__all__ = ["Budget", "Thinner", "sample_of"]

_WAITED_FOR = 3  # ranks in a sample
_LEAST_GAP = 0.05  # of the time, by which a rank must wait less than its peers
_AGE_PER_PERIOD = 300.0  # a job of an hour gets a sample every 12 s,
_LONGEST_PERIOD = 90.0  # and one of a week one every 90 s
_BEFORE_EVENT = 15  # single samples
_AFTER_EVENT_SECONDS = 30.0


class Budget:
    """A token bucket, which bounds what a job that never calms down adds to its record."""

    def __init__(self, most: float, per_second: float) -> None:
        self._most, self._per_second = most, per_second
        self._left, self._at = most, 0.0

    def spend(self, now: float, amount: float) -> bool:
        """Returns whether anything was left. The amount may exceed that, and is then owed."""
        self._left, self._at = min(self._most, self._left + max(0.0, now - self._at) * self._per_second), now
        if self._left <= 0:
            return False
        self._left -= amount
        return True


def sample_of(time: float, seconds: float, pulses: Mapping[str, Pulse]) -> Sample | None:
    """`pulses` are the latest, by the host's name. Returns None if no host has a process."""
    busy = {host: pulse for host, pulse in pulses.items() if pulse.processes}
    if not busy:
        return None
    counting = [pulse for pulse in busy.values() if pulse.counted_steps]
    steps = [pulse.steps for pulse in counting or busy.values() if pulse.steps is not None]
    peers: dict[str, list[tuple[str, Process]]] = defaultdict(list)
    for host, pulse in busy.items():
        for each in pulse.processes:
            if each.main and not each.is_profiled:
                peers[each.main].append((host, each))
    # Ranks keep pace, so the time by which one waits less than its peers is time that they have waited for it.
    late: Counter[tuple[int, str]] = Counter()
    for members in peers.values():
        usual = sorted(each.waiting for _, each in members)[len(members) // 2]
        for host, each in members:
            if usual - each.waiting >= _LEAST_GAP:
                late[each.rank, host] += round((usual - each.waiting) * seconds * 1000)
    return Sample(
        time,
        seconds,
        (fmean if counting else median)(steps) * seconds if steps else None,
        fmean(each.waiting for pulse in busy.values() for each in pulse.processes) * seconds,
        fmean(pulse.sent for pulse in busy.values()) * seconds,
        _most_waited_for(late),
    )


def _most_waited_for(milliseconds: Counter[tuple[int, str]]) -> tuple[tuple[int, str, float], ...]:
    return tuple((rank, host, each / 1000) for (rank, host), each in milliseconds.most_common(_WAITED_FOR))


def _joined(samples: Sequence[Sample]) -> Sample:
    """Returns the sum of consecutive samples, rounded so that its line is short."""
    seconds = sum(each.seconds for each in samples)
    counted = sum(each.seconds for each in samples if each.steps is not None)
    late: Counter[tuple[int, str]] = Counter()
    for rank, host, waited in (row for each in samples for row in each.waited_for):
        late[rank, host] += round(waited * 1000)
    return Sample(
        round(samples[-1].time, 3),
        round(seconds, 3),
        round(sum(each.steps or 0.0 for each in samples) * seconds / counted, 3) if counted else None,
        round(sum(each.waiting for each in samples), 3),
        round(sum(each.host_bytes for each in samples)),
        _most_waited_for(late),
        sum(each.earlier_steps for each in samples),
        samples[-1].counted_steps,
    )


class Thinner:
    """Joins samples as the job ages, except around events."""

    def __init__(self) -> None:
        self._waiting: list[Sample] = []
        self._detail = Budget(2000, 1 / 200)
        self._detailed_until = 0.0

    def add(self, sample: Sample, age: float) -> list[Sample]:
        """Takes in the next sample of a job of this age, and returns those to write."""
        self._waiting.append(sample)
        period = min(age / _AGE_PER_PERIOD, _LONGEST_PERIOD)
        is_due = sum(each.seconds for each in self._waiting) + 0.5 >= period
        if is_due or (sample.time <= self._detailed_until and self._detail.spend(sample.time, 1)):
            return self.flush()
        return []

    def keep(self, sample: Sample) -> None:
        """Takes in a sample that another agent should write, in case it does not."""
        self._waiting.append(sample)
        self.drop_until(sample.time - 2 * _LONGEST_PERIOD)

    def before_event(self, time: float) -> list[Sample]:
        """Returns the samples to write before an event."""
        self._detailed_until = time + _AFTER_EVENT_SECONDS
        single: list[Sample] = []
        while self._waiting and len(single) < _BEFORE_EVENT and self._detail.spend(time, 1):
            single.insert(0, _joined([self._waiting.pop()]))
        return self.flush() + single

    def flush(self) -> list[Sample]:
        """Returns all that has not been written."""
        waiting, self._waiting = self._waiting, []
        return [_joined(waiting)] if waiting else []

    def drop_until(self, time: float) -> None:
        """Forgets the samples that another agent has written."""
        while self._waiting and self._waiting[0].time - self._waiting[0].seconds / 2 < time:
            del self._waiting[0]
