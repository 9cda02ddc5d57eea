"""The testbed's public interface: create or attach to one, run jobs, and cap NICs."""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from types import TracebackType
from typing import Any

from theseus_common.supervisor import python_command
from theseus_py.testbed import wire
from theseus_py.testbed.client import DaemonClient
from theseus_py.testbed.client import HostProcess as HostProcess
from theseus_py.testbed.errors import TestbedError
from theseus_py.testbed.job import Job, rank_environments
from theseus_py.testbed.shape import BURST_BYTES, Shape, Traffic, parse_rate

_PROBE = Shape(hosts=2, nics=1, rate=1e8, priorities=True)
_PLAIN_PROBE = Shape(hosts=2, nics=1, rate=1e8)


@cache
def missing(*, priorities: bool = True) -> list[str]:
    """Returns what this machine lacks for testbeds, one sentence each; empty if they work.

    It creates a small testbed, since there is no other way to check permissions and kernel features.
    With `priorities=False`, it does not ask for queues with strict priorities.
    """
    if not sys.platform.startswith("linux"):
        return ["testbeds need Linux"]
    reason = _trial(_PROBE if priorities else _PLAIN_PROBE)
    if reason is None:
        return []
    if not priorities:
        return [reason]
    return missing(priorities=False) or [f"strict priorities (the rest works): {reason}"]


def _trial(shape: Shape) -> str | None:
    try:
        _start_daemon(shape, None).close()
    except TestbedError as error:
        return str(error)
    return None


class Testbed(DaemonClient):
    """A virtual cluster. `Testbed(...)` creates one that ends with its `with` block or with this process.

    `rate` and `trunk` are numbers in bit/s, texts such as "200mbit", or None for no limit. The object is thread-safe.
    Raises TestbedError; `missing()` checks the requirements in advance.
    """

    __test__ = False  # not a class of tests, whatever pytest makes of its name

    def __init__(
        self,
        hosts: int = 4,
        nics: int = 4,
        rate: float | str | None = "200mbit",
        *,
        priorities: bool = False,
        leaves: int = 1,
        spines: int = 1,
        trunk: float | str | None = None,
        ring: bool = False,
        burst: int = BURST_BYTES,
    ) -> None:
        speed, between = (parse_rate(each) if isinstance(each, str) else each for each in (rate, trunk))
        self.shape = Shape(hosts, nics, speed, priorities, leaves, spines, between, ring, burst)
        super().__init__(_start_daemon(self.shape, None))

    @classmethod
    def of(cls, shape: Shape) -> Testbed:
        """Like `Testbed(...)`, with every option that a shape has."""
        bed = cls.__new__(cls)
        bed.shape = shape
        DaemonClient.__init__(bed, _start_daemon(shape, None))
        return bed

    @classmethod
    def attach(cls, name: str = "default") -> Testbed:
        """Connects to this user's testbed that `up` created under `name`. The testbed outlives the object."""
        try:
            connection = wire.connect(name)
        except OSError as error:
            reason = "" if isinstance(error, ConnectionRefusedError) else f" ({error})"
            raise TestbedError(f"no testbed named '{name}' is up{reason}; make one: theseus testbed up") from error
        bed = cls.__new__(cls)
        DaemonClient.__init__(bed, connection)
        try:
            bed.shape = Shape(**bed.status()["shape"])
        except TestbedError as error:
            bed.close()
            raise TestbedError(f"no testbed named '{name}' is up: it is shutting down") from error
        return bed

    @classmethod
    def up(cls, name: str = "default", shape: Shape | None = None) -> Testbed:
        """Creates a testbed that stays up until `down` is called or its daemon is killed. Raises TestbedError."""
        _start_daemon(shape or Shape(), name).close()
        return cls.attach(name)

    def launch(
        self,
        command: Sequence[str],
        *,
        hosts: Sequence[int] | None = None,
        ranks_per_host: int = 1,
        own_nics: bool = False,
        environment: Mapping[str, str] | None = None,
        descriptors: Sequence[Mapping[str, int]] | None = None,
        on_line: Callable[[int, str], None] | None = None,
        user: str | None = None,
    ) -> Job:
        """Starts a job's ranks on `hosts` (default: all) with torchrun's variables, and returns at once.

        `environment` is added to this process's own. `descriptors` has one mapping per rank, as in start(). `on_line`
        receives each line that a rank prints; by default, lines are printed with the rank as a prefix. With
        `own_nics`, a host's NICs are divided among its ranks; otherwise every rank uses all. `user` is as in start().
        """
        chosen = list(range(self.shape.hosts)) if hosts is None else list(hosts)
        for host in chosen:
            self.shape.check(host, 0)
        if not chosen or ranks_per_host < 1:
            raise ValueError("a job needs at least one host and one rank on it")
        number = self.ask({"do": "job"})["job"]
        variables = rank_environments(self.shape, chosen, ranks_per_host, number, environment or {}, own_nics)
        passed = descriptors or [{}] * len(variables)
        ranks = [
            (chosen[rank // ranks_per_host], *both) for rank, both in enumerate(zip(variables, passed, strict=True))
        ]
        return Job(self, command, ranks, on_line, user)

    # --- The network.

    def cap(self, host: int, nic: int, fraction: float, direction: str = "both") -> None:
        """Limits a NIC to `fraction` of its rate: 1 restores it, 0 stops it.

        `direction` is "out" of the host, "in" to it, or "both". Connections stay up. Raises ValueError.
        """
        self.ask({"do": "cap", "host": host, "nic": nic, "fraction": fraction, "direction": direction})

    def set_link(self, host: int, nic: int, up: bool) -> None:
        """Unplugs a NIC's cable, or plugs it in. Unlike with a cap of 0, the host sees that. Raises ValueError."""
        self.ask({"do": "link", "host": host, "nic": nic, "up": up})

    def set_port(self, host: int, nic: int, *, switch: int | None = None, mtu: int | None = None) -> None:
        """Moves a NIC's cable to the switch of the NICs numbered `switch`, or sets its switch port's MTU.

        The host sees neither. Raises ValueError.
        """
        self.ask({"do": "port", "host": host, "nic": nic, "switch": switch, "mtu": mtu})

    def bytes(self) -> list[list[Traffic]]:
        """Returns for each host and NIC the bytes sent and received so far."""
        answer = self.ask({"do": "traffic"})["traffic"]
        return [[Traffic(*nic) for nic in host] for host in answer]

    def status(self) -> dict[str, Any]:
        """Returns the shape, the caps by host and NIC ([out, in]), running processes, and the daemon's pid."""
        return self.ask({"do": "status"})

    def down(self) -> None:
        """Ends the testbed and everything in it."""
        with contextlib.suppress(TestbedError):
            self.ask({"do": "down"})
        self.close()

    def __enter__(self) -> Testbed:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _start_daemon(shape: Shape, name: str | None) -> socket.socket:
    """Starts a daemon and returns the connection to it once its network is up. Raises TestbedError."""
    ours, theirs = wire.pair()
    options = json.dumps({**vars(shape), "name": name})
    command = python_command("theseus_py.testbed.daemon", str(theirs.fileno()), options)
    with theirs:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL if name is not None else None,
            stderr=subprocess.PIPE if name is not None else None,
            pass_fds=(theirs.fileno(),),
            start_new_session=True,
        )
    received = wire.receive(ours)
    if received is not None and "ready" in received[0]:
        _reap_later(process)
        return ours
    ours.close()
    said = b"" if process.stderr is None else process.stderr.read()
    status = process.wait()
    if received is not None:
        raise TestbedError(received[0]["error"])
    words = said.decode(errors="replace").strip().splitlines()
    raise TestbedError(f"the testbed's daemon exited with {status}" + (f": {words[-1]}" if words else ""))


def _reap_later(process: subprocess.Popen[bytes]) -> None:
    """Reaps the daemon when it exits, so that it does not stay a zombie in a long-lived process."""
    if process.stderr is not None:
        process.stderr.close()
    threading.Thread(target=process.wait, name="testbed-reaper", daemon=True).start()
