"""From the bytes of a job's logs to iterations. Pure: bytes and their time of arrival in, iterations out."""

from __future__ import annotations

from dataclasses import dataclass, replace

from leveller.core.pace import DISCARD
from leveller.tracker.formats import FORMATS, Evidence, Format, Position
from leveller.tracker.lines import LineSplitter, Writer, without_prefix

__all__ = ["Iteration", "LineParser"]

_MAX_COUNTERS = 64
_MAX_HEADINGS = 4096
#: A bar that erases itself may never show its last step.
_NEARLY_ALL = 0.9
#: Seconds for which another counter must advance alone to replace one that has finished, or a more credible one.
_AFTER_FINISHED = 30.0
_AFTER_CREDIBLE = 600.0


@dataclass(frozen=True, slots=True)
class Iteration:
    """Iteration `step`, counted as the log counts, was complete at `time`. Goes back where a job restarted.

    The step DISCARD withdraws all earlier ones: they turned out to count other work than the training.
    """

    step: int
    time: float


class _Counter:
    """One rising number in a log: a progress bar, or the lines of one format.

    first, last: its iterations; `alone_since`: when it began to advance while the followed counter stood still
    paused: it was followed, and had not finished when another took its place
    confirmed: it went on after other work, as a training does after an evaluation
    """

    def __init__(self, format: Format, position: Position) -> None:
        self.format = format
        self.evidence = position.evidence
        self.total = position.total if position.epoch is None else None
        self.first: Iteration | None = None
        self.last: Iteration | None = None
        self.alone_since: float | None = None
        self.was_followed = False
        self.paused = False
        self.confirmed = False
        self.lowest_writer: tuple[int, Writer] | None = None
        self._back: Iteration | None = None
        self._epoch = 0
        self._epoch_total = 0
        self._epoch_step = 0
        self._epoch_stride = 0  # the most iterations between two lines
        self._ended_length = 0  # of the last epoch that ended
        self._before = 0  # iterations of earlier epochs

    @property
    def finished(self) -> bool:
        return self.total is not None and self.last is not None and self.last.step >= _NEARLY_ALL * self.total

    @property
    def seconds(self) -> float:
        return self.last.time - self.first.time if self.first is not None and self.last is not None else 0.0

    def advance(self, position: Position, writer: tuple[int, Writer], now: float) -> list[Iteration]:
        """Returns the new iterations. Only the lowest rank can move the counter back, since others may just be late."""
        if self.lowest_writer is None or (writer < self.lowest_writer and writer[1]):
            self.lowest_writer = writer
        believed = writer <= self.lowest_writer
        if position.epoch is not None and not believed:
            return []
        reached = Iteration(self._over_epochs(position), now)
        if self.last is None or reached.step > self.last.step:
            self.first, self.last, self._back = self.first or reached, reached, None
            return [reached]
        return self._went_back(reached) if believed and reached.step < self.last.step else []

    def _went_back(self, reached: Iteration) -> list[Iteration]:
        """A rank that is late repeats old numbers; a job that restarted goes on from one. The second number tells."""
        if self._back is None or reached.step <= self._back.step:
            self._back = reached
            return []
        restarted = [self._back, reached]
        self.first, self.last, self._back = self._back, reached, None
        self.paused = False
        return restarted

    def _over_epochs(self, position: Position) -> int:
        if position.epoch is None:
            return position.step
        if position.epoch > self._epoch:
            self._ended_length = self._epoch_length() or position.total or 0
            self._epoch_step, self._epoch_stride = 0, 0
        elif position.epoch < self._epoch:
            # A late rank or a restart. The epoch that is left has not ended, so it does not tell an epoch's length.
            self._epoch_step, self._epoch_stride = self._ended_length, 1
        self._before = max(0, self._before + self._ended_length * (position.epoch - self._epoch))
        self._epoch = position.epoch
        self._epoch_total = position.total or 0
        if self._epoch_step:
            self._epoch_stride = max(self._epoch_stride, position.step - self._epoch_step)
        self._epoch_step = max(self._epoch_step, position.step)
        return self._before + position.step

    def _epoch_length(self) -> int:
        """The total, unless the epoch ended far before it: it was cut short, or the total is the whole training's."""
        short = self._epoch_stride > 0 and self._epoch_step + self._epoch_stride < _NEARLY_ALL * self._epoch_total
        return self._epoch_step if short or not self._epoch_total else self._epoch_total


class LineParser:
    """Reads one job's logs.

    Iterations follow from the difference of step numbers, never from the number of lines: a log may speak every tenth
    iteration, or once from each rank. A log holds several counters (downloads, tokenising, the training, evaluations),
    of which one is followed. `given`: the format; None tries all.
    """

    def __init__(self, given: Format | None = None) -> None:
        self.format = given
        self._formats = [given] if given is not None else list(FORMATS.values())
        self._splitters: dict[int, LineSplitter] = {}
        self._counters: dict[tuple[str, Evidence, int | None], _Counter] = {}
        self._headings: dict[tuple[int, Writer], int] = {}
        self._followed: _Counter | None = None

    def feed(self, data: bytes, now: float, source: int = 0) -> list[Iteration]:
        """Takes what was read at `now` from the job's log number `source`, and returns what is new."""
        lines = self._splitters.setdefault(source, LineSplitter()).feed(data)
        return [each for line in lines for each in self._read(line, now, source)]

    def end(self, source: int) -> None:
        """Forgets a log that is not written any more."""
        self._splitters.pop(source, None)
        for counter in self._counters.values():
            if counter.lowest_writer is not None and counter.lowest_writer[0] == source:
                counter.lowest_writer = None

    def _read(self, line: str, now: float, source: int) -> list[Iteration]:
        writer, text = without_prefix(line)
        for each in self._formats:
            # A user's pattern may describe the prefix, too.
            position = each.find(text) or (each.find(line) if each.name == "pattern" else None)
            if each.heading is not None:
                if heading := each.heading.match(text):
                    self._begin_epoch((source, writer), int(heading[1]))
                position = position and self._under_heading((source, writer), position)
            if position is not None:
                counter = self._counter(each, position)
                return self._choose(counter, counter.advance(position, (source, writer), now), now)
        return []

    def _begin_epoch(self, writer: tuple[int, Writer], epoch: int) -> None:
        if len(self._headings) >= _MAX_HEADINGS:
            self._headings.popitem()
        self._headings[writer] = epoch

    def _under_heading(self, writer: tuple[int, Writer], position: Position) -> Position | None:
        """Only the first bar after a heading is the training's."""
        epoch = self._headings.pop(writer, None) if position.step == position.total else self._headings.get(writer)
        return None if epoch is None else replace(position, epoch=epoch)

    def _counter(self, format: Format, position: Position) -> _Counter:
        made = _Counter(format, position)
        key = (format.name, made.evidence, made.total)
        if key not in self._counters and len(self._counters) >= _MAX_COUNTERS:
            del self._counters[next(key for key, each in self._counters.items() if each is not self._followed)]
        return self._counters.setdefault(key, made)

    def _choose(self, counter: _Counter, new: list[Iteration], now: float) -> list[Iteration]:
        """Returns `new` if it is of the counter to follow, which may change."""
        followed = self._followed
        if not new:
            return []
        if followed is not None and counter is not followed:
            resumes = counter.paused and counter.evidence >= followed.evidence and not followed.confirmed
            if not resumes and not _replaces(counter, followed, now):
                counter.alone_since = now if counter.alone_since is None else counter.alone_since
                return []
            counter.confirmed = resumes or (counter.was_followed and (counter.total or 0) > (followed.total or 0))
            followed.paused = not followed.finished
            assert counter.first is not None
            new = [Iteration(DISCARD, now), *dict.fromkeys([counter.first, new[-1]])]
        self._followed, self.format, counter.was_followed = counter, counter.format, True
        for each in self._counters.values():
            each.alone_since = None
        return new


def _replaces(other: _Counter, followed: _Counter, now: float) -> bool:
    """Whether `other`, which advances, is the training rather than `followed`, which stands still."""
    if other.evidence > followed.evidence:
        return followed.finished or other.alone_since is not None
    alone = 0.0 if other.alone_since is None else now - other.alone_since
    if other.evidence < followed.evidence or followed.confirmed:
        return alone > max(followed.seconds, _AFTER_CREDIBLE)
    if followed.finished:
        return (other.total or 0) > (followed.total or 0) or alone > min(followed.seconds, _AFTER_FINISHED)
    return alone > followed.seconds
