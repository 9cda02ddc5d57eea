"""How far a job has come: normalized progress rate (paper section 3.1)."""

from __future__ import annotations

import math
from collections import deque
from statistics import median

from leveller.core.ideal import CHANGE, IdealTime

__all__ = ["LONGEST_PAUSE", "PAUSE", "Progress"]

#: The default window of R, in the job's own steps, and its least length in seconds.
_WINDOW_STEPS, _LEAST_WINDOW = 15, 15.0
#: When another job arrives, an R above this forgets its past.
_AHEAD = 0.8
_KEPT_STEPS = 2
#: A job that pauses for this many seconds has no rate.
LONGEST_PAUSE = 600.0
#: A step that has been first, or has sent nothing, for this many ideal times is doing other work.
PAUSE = 1.25
#: A step is overdue at this multiple of the longest usual one.
_OVERDUE = 1.25
_FEWEST_USUAL, _MOST_USUAL = 5, 20


class Progress:
    """R of one job: the time that its steps would have taken alone, over the time that they took.

    While the job is *first*, above all jobs that it meets, nobody delays it. Its steps then show the ideal time, and
    whatever else it does, such as an evaluation or a checkpoint, is its own time and no loss. So is a *quiet* time,
    in which it has no data in the network for longer than a step.

    A longer ideal time does not change the past. A much shorter one does, because the old one may have been measured
    during a disturbance. That past is then in doubt either way, so the default window forgets it.

    ideal: holds until one is measured
    window: R forgets with this time constant, in seconds; None: one that follows the steps; infinite: never
    """

    def __init__(self, ideal: float | None = None, window: float | None = None) -> None:
        if window is not None and not window > 0:
            raise ValueError(f"the window must be longer than 0 seconds, not {window:g}")
        self.ideal = IdealTime(ideal)
        self.started = 0.0
        self.completed = 0
        self._window = window
        self._usual: deque[float] = deque(maxlen=_MOST_USUAL)
        self._end, self._stride, self._paused = 0.0, 1, False  # of the last step
        self._first_since: float | None = None
        self._pause_end = 0.0  # of the last pause that ended because the job was no longer first
        self._is_quiet, self._quiet_end = False, 0.0
        self._own = self._spent = 0.0
        # The steps that other jobs may have delayed are credited apart, at the ideal time: this many, at this mean.
        self._hindered = self._price = 0.0

    @property
    def _credit(self) -> float:
        return self._own + self._hindered * self._price

    def begin(self, now: float) -> None:
        """Starts counting at the end of a step."""
        self.started = self._end = now
        self.completed = 0
        self._own = self._spent = self._hindered = 0.0

    def set_first(self, now: float, *, is_first: bool) -> None:
        """Records whether the job is first from `now` on."""
        if is_first and self._first_since is None:
            self._first_since = now
        elif not is_first and self._first_since is not None:
            self._pause_end, self._first_since = self._paused_while_first(now, self._stride), None

    def set_quiet(self, now: float, seconds: float) -> None:
        """Records for how long the job has been quiet at `now`."""
        if self._is_quiet:
            self._quiet_end = self._paused_until(now, self._stride)
        self._is_quiet = seconds > PAUSE * (self.ideal.value or math.inf)

    def meet_new_job(self) -> None:
        """Forgets most of the past: a job that was alone would otherwise yield to the new one for a whole window."""
        if self._window is None and self._credit > _AHEAD * self._spent:
            self.forget()

    def forget(self) -> None:
        """Keeps R, but lets the next steps outweigh all earlier ones."""
        if self._usual and self._spent > (kept := _KEPT_STEPS * median(self._usual)):
            self._scale(kept / self._spent)

    def record(self, steps: int, now: float) -> None:
        """Records that `steps` more are complete at `now`."""
        self.completed += steps
        if (seconds := now - self._end) > 0:
            self._scale(1 / (1 + seconds / self._time_constant()))
            self._account(seconds, steps, now)
            self._end, self._stride, self._is_quiet = now, steps, False
            # A step is learnt of after its end. Its pause must not also count for the next one.
            self._pause_end, self._quiet_end = min(self._pause_end, now), min(self._quiet_end, now)
        else:
            self._add_hindered(steps)
        if (ideal := self.ideal.value) is not None and not 0 < self._price <= CHANGE * ideal:
            if self._price and self._window is None:
                self.forget()
            self._price = ideal

    def rate(self, now: float) -> float | None:
        """Returns R at the end of the last step, or less if the current one is late. None while it is unknown.

        Counting whole steps at an arbitrary moment would lose up to one, which hurts young and slow jobs most.
        """
        paused_until = self._paused_until(now, self._stride)
        if self.ideal.value is None or self._spent == 0 or paused_until - self._end > LONGEST_PAUSE:
            return None
        credit = self._credit
        if_it_ended = (credit + self._stride * self.ideal.value) / (self._spent + max(0.0, now - paused_until))
        return min(1.0, credit / self._spent, if_it_ended)

    def is_overdue(self, now: float) -> bool:
        """Whether the job starves or pauses, and only being first for a while can tell which.

        A pause may end at any time, so the question returns while it lasts. A quiet job too may starve, by a message
        on a connection that carries little.
        """
        if self.ideal.value is None or len(self._usual) < _FEWEST_USUAL:
            return False
        longest = sorted(self._usual)[-2]  # one may have been a pause that went unnoticed
        return now - self._paused_while_first(now, self._stride) > _OVERDUE * self._stride * longest

    def _account(self, seconds: float, steps: int, now: float) -> None:
        is_unhindered = self._first_since is not None and self._first_since <= self._end
        paused_until = self._paused_until(now, steps)
        is_pause = paused_until > self._end
        self._spent += seconds
        if is_unhindered:
            self._own += seconds
        elif is_pause:
            # The usual step's loss, or the one that is seen after the pause.
            ideal = steps * (self.ideal.value or 0.0)
            self._own += max(
                ideal, seconds + ideal - max(ideal, steps * median(self._usual or [0.0]), now - paused_until)
            )
        else:
            self._add_hindered(steps)
        if not is_pause or self._paused:  # pauses in a row are longer steps
            self._usual.append(seconds / steps)
        self.ideal.record(seconds, steps, is_unhindered=is_unhindered)
        if is_pause and self._paused and not is_unhindered:
            self.ideal.doubt()
        self._paused = is_pause

    def _add_hindered(self, steps: int) -> None:
        self._hindered += steps
        self._price += ((self.ideal.value or 0.0) - self._price) * steps / self._hindered

    def _paused_until(self, now: float, steps: int) -> float:
        """Returns when the current step was last seen doing other work; its start if it never was."""
        if self._is_quiet and now - self._end > PAUSE * steps * (self.ideal.value or math.inf):
            return now
        return max(self._quiet_end, self._paused_while_first(now, steps))

    def _paused_while_first(self, now: float, steps: int) -> float:
        is_first_for = 0.0 if self._first_since is None else now - max(self._first_since, self._end)
        if self.ideal.value is not None and is_first_for > PAUSE * steps * self.ideal.value:
            return now
        return max(self._end, self._pause_end)

    def _time_constant(self) -> float:
        return self._window or max(_LEAST_WINDOW, _WINDOW_STEPS * median(self._usual or [0.0]))

    def _scale(self, factor: float) -> None:
        self._own *= factor
        self._spent *= factor
        self._hindered *= factor
