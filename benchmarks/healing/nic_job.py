"""Jobs on testbeds of their own that stay, and run collectives when told (nic_rank.py is their rank)."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import socket
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Any

from benchmarks.healing.nic_caps import Cap
from benchmarks.healing.nic_control import CONTROL
from benchmarks.verbs.rxe_bed import RxeBed
from theseus_py.testbed import Shape, Testbed, TestbedError, Traffic

_START_SECONDS = 120.0
_SHOWN_LINES = 2  # of each rank's output, in an error
# After a stall: what it takes until connections that backed off try again.
_RECOVERY_SECONDS = 180.0


class JobError(RuntimeError):
    """A job could not be started, ended, or computed something wrong; the text names it."""


@dataclass(frozen=True)
class Run:
    """One collective. `seconds` from the word go to the last rank's end; at `stalled`, it had not ended by its limit
    under the caps, which were then lifted to let it end. `traffic` is what crossed each host's NICs.
    """

    seconds: float
    stalled: bool
    traffic: list[list[Traffic]]


class NicJob:
    """Ranks on all hosts of a testbed of their own, so that jobs can take turns under caps of their own."""

    def __init__(
        self,
        name: str,
        shape: Shape,
        command: Sequence[str],
        ranks_per_host: int = 1,
        environment: Mapping[str, str] | None = None,
        own_nics: bool = False,
        bed: RxeBed | None = None,
    ) -> None:
        """Starts `command` as every rank, on `bed` or a new testbed. Raises JobError.

        `own_nics` divides a host's NICs among its ranks.
        """
        self.name = name
        self._shape = shape
        self._caps: list[Cap] = []
        try:
            self.bed = bed or Testbed(shape.hosts, shape.nics, shape.rate, priorities=shape.priorities, ring=shape.ring)
        except TestbedError as error:
            raise JobError(f"{name}: {error}") from error
        self._controls: list[socket.socket] = []
        self._answers: list[deque[str]] = []
        self._exited: list[int] = []
        remote = []
        for _ in range(shape.hosts * ranks_per_host):
            ours, theirs = socket.socketpair()
            self._controls.append(ours)
            self._answers.append(deque())
            remote.append(theirs)
        try:
            self._job = self.bed.launch(
                command,
                ranks_per_host=ranks_per_host,
                own_nics=own_nics,
                environment=environment,
                descriptors=[{CONTROL: end.fileno()} for end in remote],
                on_line=lambda rank, line: None,
            )
        except TestbedError as error:
            self._close_testbed()
            raise JobError(f"{name}: {error}") from error
        finally:
            for end in remote:
                end.close()
        for rank, control in enumerate(self._controls):
            on_end = partial(self._exited.append, rank)
            self._job.supervisor.watch(os.dup(control.fileno()), self._answers[rank].append, on_end)

    def explain(self, collective: str, size: int) -> str:
        """Returns what would run."""
        answers = self.ask({"do": "explain", "collective": collective, "bytes": size})
        return str(answers[0]["chosen"])

    def has_trials(self, collective: str, size: int) -> bool:
        """Whether the judge is still comparing plans for such a call."""
        return bool(self.ask({"do": "explain", "collective": collective, "bytes": size})[0]["has_trials"])

    def load(self, name: str, plan: bytes) -> None:
        """Gives all ranks a plan, which runs can name."""
        self.ask({"do": "load", "name": name, "plan": base64.b64encode(plan).decode()})

    def cap(self, caps: Sequence[Cap]) -> None:
        """Caps these NICs and heals all others."""
        for old in self._caps:
            if old not in caps:
                self.bed.cap(old.host, old.nic, 1.0)
        for new in caps:
            if new not in self._caps:
                self.bed.cap(new.host, new.nic, new.fraction)
        self._caps = list(caps)

    def run(self, collective: str, size: int, plan: str | None = None, limit: float = 60.0) -> Run:
        """Runs a collective once. Where it takes more than `limit` seconds, all caps are lifted. Raises JobError."""
        self.ask({"do": "prepare", "collective": collective, "bytes": size, "plan": plan})
        before = self.bed.bytes()
        begin = time.monotonic()
        answers, stalled = self.ask_or_heal({"do": "go"}, limit)
        traffic = _difference(before, self.bed.bytes())
        wrong = sum(answer["wrong"] for answer in self.ask({"do": "check"}))
        if wrong:
            raise JobError(f"{self.name}: {collective} of {size} bytes: {wrong} elements are wrong")
        seconds = max(answer["end"] for answer in answers) - begin
        return Run(seconds, stalled, traffic)

    def ask(self, command: dict[str, Any]) -> list[dict[str, Any]]:
        """Tells all ranks something that they answer whatever the caps. Raises JobError."""
        self._send(command)
        answers = self._collect(_START_SECONDS)
        if answers is None:
            raise JobError(f"{self.name}: no answer to {command['do']!r}. {self._last_output()}")
        return answers

    def ask_or_heal(self, command: dict[str, Any], limit: float) -> tuple[list[dict[str, Any]], bool]:
        """Tells all ranks something, and returns their answers, and whether there were none within `limit` seconds
        under the caps, which were then lifted until there were. Raises JobError.
        """
        self._send(command)
        answers = self._collect(limit)
        if answers is not None:
            return answers, False
        caps = self._caps
        self.cap([])
        answers = self._collect(_RECOVERY_SECONDS)
        self.cap(caps)
        if answers is None:
            raise JobError(f"{self.name}: {command['do']!r} did not end with all NICs healed. {self._last_output()}")
        return answers, True

    def signal_during_call(self, rank: int, number: int, after: float) -> float:
        """Starts the prepared call and signals a rank `after` seconds. Returns the seconds until all have exited.

        Raises JobError unless each of the others has named that rank.
        """
        supervisor = self._job.supervisor
        self._send({"do": "go"})
        time.sleep(after)
        supervisor.children[rank].signal(number)
        begin = time.monotonic()
        supervisor.wait_until(lambda: not supervisor.running(), _START_SECONDS)
        seconds = time.monotonic() - begin
        others = (child for child in supervisor.children if child.number != rank)
        if not all(f"rank {rank}" in child.exit_reason() for child in others):
            raise JobError(f"{self.name}: not every rank has named rank {rank}. {self._last_output()}")
        return seconds

    def close(self) -> None:
        """Ends the job and its testbed."""
        self._close_testbed()
        self._job.kill()

    def _close_testbed(self) -> None:
        for control in self._controls:
            control.close()
        self.bed.close()

    def __enter__(self) -> NicJob:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _send(self, command: dict[str, Any]) -> None:
        data = (json.dumps(command) + "\n").encode()
        with contextlib.suppress(BrokenPipeError):  # its end is found when it is listened to
            for control in self._controls:
                control.sendall(data)

    def _collect(self, limit: float) -> list[dict[str, Any]] | None:
        """One answer of each rank; None where some are missing after `limit` seconds."""
        self._job.supervisor.wait_until(lambda: all(self._answers) or self._exited, limit, poll=0.5)
        if all(self._answers):
            return [json.loads(answers.popleft()) for answers in self._answers]
        if self._exited:
            raise JobError(f"{self.name}: rank {self._exited[0]} exited. {self._last_output()}")
        return None

    def _last_output(self) -> str:
        self._job.pump(0.3)
        return " | ".join(
            f"[{child.number}] {line}"
            for child in self._job.supervisor.children
            for line in [line.strip() for line in child.last_lines if line.strip()][-_SHOWN_LINES:]
        )


def _difference(before: list[list[Traffic]], after: list[list[Traffic]]) -> list[list[Traffic]]:
    return [
        [Traffic(b.sent - a.sent, b.received - a.received) for a, b in zip(host_before, host_after, strict=True)]
        for host_before, host_after in zip(before, after, strict=True)
    ]
