"""Runs each part of a check in a process of its own, so that a hang or a crash costs a row and not the check."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from theseus_common.supervisor import Child, Supervisor, python_command
from theseus_py.check.row import BAD, LEFT_OUT, Row, shorten

# Private to a check, and so without the prefix of the settings.
ROWS_VARIABLE = "_THESEUS_CHECK_ROWS"
READY = "ready "  # begins the line with which a part asks for its group's unique id
_NOTICE = "theseus: "
_MOST_NOTICES = 20
_KILL_AFTER_SECONDS = 2.0
# These put several ranks of one process on one GPU, which NCCL refuses. Their streams wait for each other, so each
# needs a hardware queue, as the GPU guide says. All other parts run with CUDA's default, as a training job does.
_RANKS_SHARE_A_GPU = (
    "behaviour.run",
    "arithmetic.against_host",
    "bandwidth.plan_blocks",
    "collectives.one_gpu",
    "drawn.run",
    "kernel_modes.measure_mode",
)


@dataclass(frozen=True)
class Seat:
    """A part's rank among the parts of one `group`, which begin together and may be on several hosts."""

    group: str
    rank: int
    ranks: int
    local_rank: int = 0


@dataclass(frozen=True)
class Part:
    """What one process does: `function` of `module` with `arguments`, which yields rows, in at most `seconds`.

    In `environment`, None removes a variable. A part with a `seat` must call `part.meet`.
    """

    name: str
    module: str
    function: str
    seconds: float
    arguments: dict[str, Any] = field(default_factory=dict)
    environment: Mapping[str, str | None] = field(default_factory=dict)
    seat: Seat | None = None

    @property
    def shares_gpu(self) -> bool:
        return f"{self.module}.{self.function}".endswith(_RANKS_SHARE_A_GPU)


@dataclass
class Outcome:
    """The rows of a part, and the lines that the library has printed for its user."""

    rows: list[Row] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)

    @property
    def failure(self) -> str:
        """Empty if no row has failed."""
        return next((row.note for row in self.rows if row.verdict == BAD), "")


def part_environment(extra: Mapping[str, str | None], *, shares_gpu: bool = True) -> dict[str, str]:
    """Returns the variables of a part, which has no agent unless `extra` asks for one."""
    base = {"THESEUS_AGENT": "off", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    if shares_gpu:
        base["CUDA_DEVICE_MAX_CONNECTIONS"] = "32"
    return {name: value for name, value in {**os.environ, **base, **extra}.items() if value is not None}


def command_of(part: Part) -> list[str]:
    """Returns the command line of a part, which writes rows to the descriptor in ROWS_VARIABLE, or else prints them."""
    return python_command("theseus_py.check.part", part.module, part.function, json.dumps(part.arguments))


class _Process:
    """One running part."""

    def __init__(self, supervisor: Supervisor, part: Part) -> None:
        self.part, self.outcome = part, Outcome()
        self.offer: str | None = None  # once it is ready: the unique id that it has made, if it is its group's first
        self.is_cancelled = self.was_ready = False
        variables = part_environment(part.environment, shares_gpu=part.shares_gpu)
        if seat := part.seat:
            variables |= {"RANK": str(seat.rank), "WORLD_SIZE": str(seat.ranks), "LOCAL_RANK": str(seat.local_rank)}
        with supervisor.pipe(self._take_row) as rows:
            self.child: Child = supervisor.start(
                command_of(part),
                capture=["stdout", "stderr"],
                on_line=self._take_output,
                stdin=subprocess.PIPE,
                env={**variables, ROWS_VARIABLE: str(rows)},
                pass_fds=[rows],
                start_new_session=True,  # so that the part's ranks are stopped with it
            )

    def _take_row(self, line: str) -> None:
        if line.startswith(READY):
            self.offer = line.removeprefix(READY)
            return
        with contextlib.suppress(json.JSONDecodeError):  # a crash cut the line short
            self.outcome.rows.append(Row.from_line(line))

    def _take_output(self, line: str) -> None:
        if line.startswith(_NOTICE) and len(self.outcome.notices) < _MOST_NOTICES:
            self.outcome.notices.append(line.removeprefix(_NOTICE))

    @property
    def has_ended(self) -> bool:
        return self.child.process.poll() is not None

    def tell(self, line: str) -> None:
        """Writes the only line that the process reads."""
        assert isinstance(self.child.process, subprocess.Popen) and self.child.process.stdin is not None
        if not self.child.process.stdin.closed:
            with contextlib.suppress(OSError), self.child.process.stdin as pipe:
                pipe.write(f"{line}\n".encode())

    def last_row(self, code: int | None, seconds: float) -> Row | None:
        """The row for an end that the part could not report itself. `code`: its status before it was killed."""
        if self.is_cancelled and self.was_ready:
            return Row(self.part.name, "all of this part", LEFT_OUT, note="another of its processes did not start")
        if code == 0:
            return None
        if code is None or self.is_cancelled:
            why = f"killed after {seconds:.0f} s"
        else:
            why = f"ended by {signal.Signals(-code).name}" if code < 0 else f"ended with {code}"
        lines, count = [line for line in self.child.last_lines if line.strip()], len(self.outcome.rows)
        why += (f" after {count} rows" if count else "") + (f": {shorten(lines[-1])}" if lines else "")
        return Row(self.part.name, "the process of this part", BAD, note=why, values={"said": lines})


# Takes (seat, unique id) of this host's parts that are ready, and returns the ids of the groups that are whole.
Exchange = Callable[[list[tuple[Seat, str]]], Mapping[str, str]]


def whole_groups(ready: list[tuple[Seat, str]]) -> Mapping[str, str]:
    """The exchange among parts that are all on this host."""
    present = Counter(seat.group for seat, _ in ready)
    return {seat.group: made for seat, made in ready if seat.rank == 0 and present[seat.group] == seat.ranks}


def run_together(parts: Sequence[Part], seconds: float, exchange: Exchange | None = None) -> list[Outcome]:
    """Runs the parts at the same time, and kills those that take longer than `seconds`.

    With an `exchange`, they have that time to get ready, and the same again from then on.
    """
    supervisor = Supervisor()
    try:
        processes = [_Process(supervisor, part) for part in parts]
        if exchange is not None:
            _start_groups(supervisor, [each for each in processes if each.part.seat], seconds, exchange)
        for process in processes:
            process.tell("")
        supervisor.wait_until(lambda: not supervisor.running(), seconds)
        codes = [process.child.process.poll() for process in processes]
    finally:
        supervisor.close(terminate=_KILL_AFTER_SECONDS)
    for process, code in zip(processes, codes, strict=True):
        if row := process.last_row(code, seconds):
            process.outcome.rows.append(row)
    return [process.outcome for process in processes]


def _start_groups(supervisor: Supervisor, seated: Sequence[_Process], seconds: float, exchange: Exchange) -> None:
    supervisor.wait_until(lambda: all(each.offer is not None or each.has_ended for each in seated), seconds)
    seats = [(each.part.seat, each) for each in seated if each.part.seat]
    ids = exchange([(seat, each.offer) for seat, each in seats if each.offer is not None])
    for seat, each in seats:
        if seat.group in ids:
            each.tell(ids[seat.group])
        elif not each.has_ended:
            each.is_cancelled, each.was_ready = True, each.offer is not None
            each.child.signal(signal.SIGKILL)


def run_part(part: Part, seconds: float, on_row: Callable[[Row], None]) -> None:
    """Hands on the part's rows, and one more if it was killed after `seconds`, crashed or raised."""
    for row in run_together([part], seconds)[0].rows:
        on_row(row)


def run_parts(
    parts: list[Part], budget: float, on_row: Callable[[Row], None], on_start: Callable[[Part, int], None]
) -> None:
    """Runs the parts in turn while `budget` seconds last, and names those that are left then."""
    end = time.monotonic() + budget
    for number, part in enumerate(parts):
        left = end - time.monotonic()
        if left < min(3.0, part.seconds):
            on_row(Row(part.name, "all of this part", LEFT_OUT, note="the time was over"))
            continue
        on_start(part, number)
        run_part(part, min(part.seconds, left), on_row)
