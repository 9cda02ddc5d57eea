"""Starts local ranks as processes, on one or several virtual hosts, and watches them.

A *virtual host* is a name plus loopback addresses of its own: ranks of different virtual hosts share no memory and talk
over TCP, one connection per rail, so that a laptop runs what a cluster would. Ranks report through a pipe (`report`),
one JSON object per line, and the parent delivers each report as it arrives. If one rank fails, all are stopped.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import socket
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, NoReturn

from theseus_common.supervisor import RankFailed as RankFailed
from theseus_common.supervisor import Supervisor, exit_with_parent
from theseus_common.supervisor import python_command as python_command

Report = dict[str, Any]
# Private to this file, and so without the prefix of the settings.
REPORT_VARIABLE = "_THESEUS_SPAWN_REPORT"
_PARENT_VARIABLE = "_THESEUS_SPAWN_PARENT"
_KILL_AFTER_SECONDS = 3.0


@dataclass(frozen=True)
class Layout:
    """How many ranks, on how many virtual hosts, with how many rails each."""

    ranks: int
    hosts: int = 1
    rails: int = 1
    # The prefix of the host names. Jobs whose virtual hosts have the same names share their paced NICs.
    prefix: str = "host"
    # What one machine can start, with a loopback address for each rail of each host.
    _LIMITS: ClassVar[dict[str, int]] = {"ranks": 1024, "hosts": 250, "rails": 16}

    def __post_init__(self) -> None:
        for name, top in self._LIMITS.items():
            value = getattr(self, name)
            if not 1 <= value <= top:
                raise ValueError(f"{name} must be between 1 and {top}, not {value}")
        if self.hosts > self.ranks:
            raise ValueError(f"{self.hosts} hosts need at least as many ranks, not {self.ranks}")

    def host_of(self, rank: int) -> int:
        """Ranks fill the hosts in order, as evenly as possible."""
        return rank * self.hosts // self.ranks

    def ranks_of(self, host: int) -> list[int]:
        return [rank for rank in range(self.ranks) if self.host_of(rank) == host]

    def describe(self) -> str:
        hosts = f"{self.hosts} virtual hosts" if self.hosts > 1 else "1 host"
        rails = f" x {self.rails} rail{'s' if self.rails > 1 else ''}" if self.hosts > 1 else ""
        return f"{self.ranks} rank{'s' if self.ranks > 1 else ''} on {hosts}{rails}"


def free_port() -> int:
    """A TCP port of 127.0.0.1 that was free a moment ago."""
    with socket.socket() as listener:
        # Below the ephemeral ports, any of which a new connection may take before the caller binds it.
        try:
            listener.bind(("127.0.0.1", random.SystemRandom().randrange(10000, 20000)))
        except OSError:
            listener.bind(("127.0.0.1", 0))
        port: int = listener.getsockname()[1]
        return port


def rank_environment(layout: Layout, rank: int, port: int) -> dict[str, str]:
    """The variables that make a process rank `rank` of `layout`; names as torchrun's."""
    host = layout.host_of(rank)
    on_host = layout.ranks_of(host)
    variables = {
        "RANK": str(rank),
        "WORLD_SIZE": str(layout.ranks),
        "LOCAL_RANK": str(rank - on_host[0]),
        "LOCAL_WORLD_SIZE": str(len(on_host)),
        "GROUP_RANK": str(host),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
    }
    if layout.hosts > 1:
        variables["THESEUS_HOST"] = f"{layout.prefix}{host}"
        variables["THESEUS_NICS"] = ",".join(f"127.0.{host + 1}.{rail + 1}" for rail in range(layout.rails))
    return variables


def report(kind: str, **values: Any) -> None:
    """Called by a rank: sends one report to the process that spawned it; without such a parent, does nothing."""
    descriptor = os.environ.get(REPORT_VARIABLE)
    if descriptor is None:
        return
    data = (json.dumps({"kind": kind, **values}) + "\n").encode()
    # If the parent is gone, the kernel kills this rank. A lost report must not hide the error being reported.
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(int(descriptor), data) :]


def die_with_parent() -> None:
    """Called by a rank: the kernel ends this process when its parent dies, so that no rank is left behind."""
    parent = os.environ.get(_PARENT_VARIABLE)
    if parent is not None:
        exit_with_parent(int(parent))


def end_with(error: Exception) -> NoReturn:
    """Called by a rank: reports the error and exits. Prints a traceback only for unexpected types of error."""
    # torch appends the C++ stack to its messages.
    lines = str(error).strip().splitlines()
    report("error", message=lines[0] if lines else type(error).__name__)
    if not isinstance(error, (RuntimeError, OSError, ValueError, ImportError)):
        traceback.print_exception(error)
    sys.exit(1)


def spawn(
    command: Sequence[str],
    layout: Layout,
    *,
    on_report: Callable[[int, Report], None] | None = None,
    on_stderr: Callable[[int, str], None] | None = None,
    environment: Mapping[str, str] | None = None,
    timeout: float | None = None,
) -> None:
    """Runs `command` once per rank and returns when all have exited successfully.

    Standard output is inherited. `environment` is added to the parent's own. Raises RankFailed for the first rank that
    fails, or when `timeout` seconds have passed; by then no rank is left running.
    """
    supervisor, port = Supervisor(), free_port()
    errors: dict[int, str] = {}

    def on_report_line(rank: int, line: str) -> None:
        with contextlib.suppress(json.JSONDecodeError):
            message = json.loads(line)
            if message.get("kind") == "error":
                errors[rank] = str(message.get("message", ""))
            elif on_report is not None:
                on_report(rank, message)

    try:
        for rank in range(layout.ranks):
            variables = {"OMP_NUM_THREADS": "1", **os.environ, **(environment or {})}
            variables |= {**rank_environment(layout, rank, port), _PARENT_VARIABLE: str(os.getpid())}
            on_line = partial(on_stderr, rank) if on_stderr else None
            with supervisor.pipe(partial(on_report_line, rank)) as reports:
                variables[REPORT_VARIABLE] = str(reports)
                try:
                    supervisor.start(command, capture=["stderr"], on_line=on_line, env=variables, pass_fds=[reports])
                except OSError as error:
                    raise RankFailed(rank, f"cannot start {command[0]}: {error.strerror}") from error
        if failed := supervisor.join(timeout):
            reported = errors.get(failed.number) if failed.process.wait() > 0 else None
            raise RankFailed(failed.number, reported or failed.exit_reason(), failed.last_lines)
        if running := supervisor.running():
            raise RankFailed(running[0], f"timeout: {len(running)} of {layout.ranks} ranks were still running")
    finally:
        supervisor.close(terminate=_KILL_AFTER_SECONDS)
