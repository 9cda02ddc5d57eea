"""Tries Theseus's GPU path on this machine, and remembers the verdict that THESEUS_DEVICE=auto goes by.

Everything that touches CUDA runs in a child process with a time limit, so that a kernel or a driver that hangs or
crashes is a failed check and nothing worse. The package `cluster` checks many hosts, and `gpu` has further parts.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from theseus_common.locks import lock_within
from theseus_py.drop_in import has_driver
from theseus_py.spawn import Layout, RankFailed, Report, python_command, spawn

__all__ = ["TIME_LIMIT", "CheckError", "Gpu", "Machine", "Verdict", "check", "check_once", "survey"]

# With the survey before it and the time to kill the ranks, a check takes less than a minute.
TIME_LIMIT = 45.0
_SURVEY_SECONDS = 10.0
_LOCK_SECONDS = 300.0  # beyond one check's time, because all ranks of a host take turns, each with a survey
_WORKER = "theseus_py.check.worker"


class CheckError(RuntimeError):
    """No verdict could be reached or stored."""


@dataclass(frozen=True)
class Verdict:
    """The outcome of a check of the GPUs with these UUIDs. It holds for one driver and one build of Theseus."""

    driver: str
    build: str
    gpus: list[str]
    passed: bool
    reason: str


@dataclass(frozen=True)
class Gpu:
    """A visible GPU, the file of its verdict, and that verdict if it is for this driver and build."""

    name: str
    uuid: str
    path: str
    verdict: Verdict | None


@dataclass(frozen=True)
class Machine:
    """The visible GPUs. `choice` says what a job on all of them would run, and why."""

    driver: str
    build: str
    folder: str
    gpus: list[Gpu]
    choice: str

    @property
    def is_checked(self) -> bool:
        """Whether all these GPUs have been checked together, with whichever outcome."""
        uuids = {gpu.uuid for gpu in self.gpus}
        return all(gpu.verdict is not None and uuids <= set(gpu.verdict.gpus) for gpu in self.gpus)


def survey(time_limit: float = _SURVEY_SECONDS) -> Machine | None:
    """Return the GPUs that this process would see; None if there is none. Raises CheckError if the driver fails."""
    if not has_driver():
        return None
    reports: list[Report] = []
    try:
        spawn(
            python_command(_WORKER, "survey"),
            Layout(1),
            on_report=lambda _, report: reports.append(report),
            timeout=time_limit,
        )
    except RankFailed as failure:
        raise CheckError(f"cannot list the GPUs: {failure.reason}") from failure
    found: Machine | None = msgspec.convert(reports[0]["machine"], Machine | None)
    return found


def check(machine: Machine, time_limit: float = TIME_LIMIT) -> Verdict:
    """Check the GPUs and store the verdict. Raises CheckError if it cannot be stored."""
    with _locked(machine, time_limit):
        return _check_and_store(machine, time_limit)


def check_once(announce: Callable[[Machine], None]) -> None:
    """Check the GPUs unless they have a verdict. Of the processes of a host that call this together, one does it."""
    machine = survey()
    if machine is None or machine.is_checked:
        return
    with _locked(machine, TIME_LIMIT):
        if all(Path(gpu.path).exists() for gpu in machine.gpus):  # another process may have been first
            machine = survey() or machine
        if not machine.is_checked:
            announce(machine)
            _check_and_store(machine, TIME_LIMIT)


@contextlib.contextmanager
def _locked(machine: Machine, time_limit: float) -> Iterator[None]:
    """Two checks on one GPU would disturb each other. Checks of other GPUs, as under srun, need not wait."""
    if not machine.folder:
        raise CheckError("there is no home directory for the verdict: name a folder in THESEUS_CHECK_DIR")
    seconds = time_limit + _LOCK_SECONDS
    try:
        with contextlib.ExitStack() as locks:
            Path(machine.folder).mkdir(parents=True, exist_ok=True)
            for uuid in sorted(gpu.uuid for gpu in machine.gpus):
                path = Path(machine.folder, f"{uuid}.lock")
                if not lock_within(locks.enter_context(path.open("a")), seconds):
                    raise CheckError(f"another check still holds {path} after {seconds:g} s: end it, and check again")
            yield
    except OSError as error:
        raise CheckError(
            f"cannot keep a verdict in {machine.folder}: {error.strerror}; name another folder in THESEUS_CHECK_DIR"
        ) from error


def _check_and_store(machine: Machine, time_limit: float) -> Verdict:
    from theseus_py import _core

    reason = _first_failure(len(machine.gpus), time_limit)
    verdict = Verdict(machine.driver, machine.build, [gpu.uuid for gpu in machine.gpus], not reason, reason)
    text = _core.format_verdict(verdict.driver, verdict.build, verdict.gpus, verdict.passed, verdict.reason)
    for gpu in machine.gpus:
        unfinished = Path(f"{gpu.path}.{socket.gethostname()}.{os.getpid()}")
        unfinished.write_text(text)
        unfinished.replace(gpu.path)
    return verdict


def _first_failure(gpus: int, time_limit: float) -> str:
    """Empty if all is well. A single GPU gets two ranks, because one alone would send nothing."""
    deadline = time.monotonic() + time_limit
    ranks = max(gpus, 2)
    for what, mode, processes in (("a process for each rank", "rank", ranks), ("all ranks in one process", "all", 1)):
        try:
            left = max(deadline - time.monotonic(), 0.001)
            spawn(python_command(_WORKER, mode, str(ranks)), Layout(processes), timeout=left)
        except RankFailed as failure:
            late = failure.reason.startswith("timeout")
            return f"{what}: " + (f"not done after {time_limit:g} s" if late else str(failure))
    return ""
