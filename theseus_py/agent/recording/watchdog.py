"""Decides when the agents diagnose their job, and keeps the result for as long as it holds. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from theseus_py.agent.recording.messages import Pulse
from theseus_py.diagnosis.evidence import Evidence
from theseus_py.diagnosis.failure import first_failure
from theseus_py.diagnosis.verdict import holding_up
from theseus_py.finding import VERDICT_KINDS, WAIT_KINDS, Finding

__all__ = ["Question", "Watchdog"]

# A job is diagnosed after twice its longest pause so far, so only its first checkpoint or long step is mentioned.
_PATIENCE_SECONDS = 5.0, 60.0
_RECOVERED_SECONDS = 60.0  # of progress after a failure, unless a new communicator shows the recovery sooner
_LOOKS = 2  # after a sign of failure, since the peers may need the rank only a moment later
_MOST_WAITS = 4


@dataclass(frozen=True)
class Question:
    """One diagnosis. `held_up` and `since` are as for `first_failure`."""

    asked_at: float
    held_up: Finding | None
    since: float
    is_paused: bool

    def answer(self, evidence: Evidence) -> tuple[Finding | None, list[Finding]]:
        """Returns the first failure, or else what the job waits for. It takes seconds for a large job."""
        failure = first_failure(evidence, self.held_up, self.since)
        return failure, holding_up(evidence)[:_MOST_WAITS] if self.is_paused and failure is None else []


class Watchdog:
    """Every voter follows the pulses, and the leader asks. `now` is on a monotonic clock."""

    def __init__(self) -> None:
        self.failure: Finding | None = None
        self._waits: list[Finding] = []
        self._signs: dict[str, int] = {}
        self._looks = 0
        self._patience = _PATIENCE_SECONDS[0]
        self._moved_at = self._ask_at = self._failed_at = math.inf
        self._recovered_at = -math.inf

    @property
    def findings(self) -> list[Finding]:
        return [self.failure] if self.failure else self._waits

    @property
    def owes_a_verdict(self) -> bool:
        return self._looks == _LOOKS and self.failure is None

    def take(self, now: float, pulses: Mapping[str, Pulse]) -> None:
        """Takes in the last second."""
        for host, pulse in pulses.items():
            if pulse.failures > self._signs.get(host, 0) and self.failure is None:
                self._looks, self._failed_at = _LOOKS, now
            self._signs[host] = pulse.failures
        calling = [each for pulse in pulses.values() for each in pulse.processes if each.is_calling]
        # The replays of a CUDA graph are no calls.
        if calling or any(pulse.steps or pulse.is_sending for pulse in pulses.values()) or self._moved_at > now:
            self._patience = min(max(self._patience, 2 * (now - self._moved_at)), _PATIENCE_SECONDS[1])
            self._moved_at, self._ask_at = now, now + self._patience
            if not self.owes_a_verdict:  # a failing program may make last calls
                self._waits = []
            if self.failure and self._has_recovered(now - self._failed_at, [each.newest_age for each in calling]):
                self.failure, self._recovered_at, self._looks = None, now, 0

    @staticmethod
    def _has_recovered(seconds: float, communicator_ages: list[float]) -> bool:
        """Pulses report a failure up to two seconds late, and calls from before it as long."""
        return seconds > _RECOVERED_SECONDS or (seconds > 2 and any(age < seconds + 2 for age in communicator_ages))

    def follow(self, now: float, told: Iterable[Finding]) -> None:
        """Takes over what the leader has found."""
        told = list(told)
        failure = next((each for each in told if each.kind in VERDICT_KINDS), None)
        if failure is None and self.failure is not None:
            self._recovered_at = now
        elif failure is not None:
            self._failed_at, self._looks = min(self._failed_at, now), 0
        self.failure, self._waits = failure, [each for each in told if each.kind in WAIT_KINDS]

    def is_due(self, now: float) -> bool:
        return self.failure is None and (self._looks > 0 or now >= self._ask_at)

    def question(self, now: float) -> Question:
        self._looks = max(0, self._looks - 1)
        if is_paused := now >= self._ask_at:
            self._ask_at = now + min(now - self._moved_at, _PATIENCE_SECONDS[1] * 5)
        return Question(now, next(iter(self._waits), None), now - self._recovered_at, is_paused)

    def conclude(self, question: Question, failure: Finding | None, waits: list[Finding]) -> None:
        if failure is not None:
            self.failure, self._failed_at, self._looks = failure, question.asked_at, 0
        elif question.is_paused and self._moved_at <= question.asked_at:
            self._waits = waits
