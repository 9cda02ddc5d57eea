"""Starts, supervises and stops the ranks of one job on a testbed."""

from __future__ import annotations

import contextlib
import os
import secrets
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Protocol, cast

from theseus_common.supervisor import Process, RankFailed, Supervisor
from theseus_py.settings import setting
from theseus_py.testbed.client import HostProcess
from theseus_py.testbed.errors import TestbedError
from theseus_py.testbed.shape import Shape

_FIRST_PORT, _PORT_STRIDE, _PORT_SPAN = 20000, 16, 2000
# Settings of this process that would conflict with the testbed's.
_DROPPED = ("THESEUS_HOST", "NCCL_HOSTID", "THESEUS_NIC_RATE", "NCCL_COMM_ID")


class JobFailed(RankFailed):
    """A rank exited with an error. `rank` is the first that did, `reason` one sentence, `output` its last lines."""


def host_environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Returns this process's environment and `extra`, without the settings that do not hold on a host."""
    return {name: value for name, value in {**os.environ, **(extra or {})}.items() if name not in _DROPPED}


def rank_environments(
    shape: Shape,
    hosts: Sequence[int],
    ranks_per_host: int,
    number: int,
    extra: Mapping[str, str],
    own_nics: bool = False,
) -> list[dict[str, str]]:
    """Returns each rank's whole environment: this process's, then `extra`, then what makes it that rank.

    Rank 0 is reached over the management network, and control messages go there; data goes over the NICs. The network
    namespace is the host's identity, so no THESEUS_HOST is set. `number` keeps the ports of a testbed's jobs apart.
    """
    base = host_environment(extra)
    base.setdefault("OMP_NUM_THREADS", "1")
    base.setdefault("PYTHONUNBUFFERED", "1")
    base.setdefault("THESEUS_JOB_ID", setting("THESEUS_JOB_ID") or f"job-auto-{secrets.token_hex(4)}")
    made = []
    for rank in range(len(hosts) * ranks_per_host):
        place = rank // ranks_per_host
        names = shape.own_interfaces(rank % ranks_per_host, ranks_per_host) if own_nics else shape.interfaces()
        interfaces = ",".join(names)
        fixed = {
            "RANK": str(rank),
            "WORLD_SIZE": str(len(hosts) * ranks_per_host),
            "LOCAL_RANK": str(rank % ranks_per_host),
            "LOCAL_WORLD_SIZE": str(ranks_per_host),
            "GROUP_RANK": str(place),
            "MASTER_ADDR": shape.management_address(hosts[0]),
            "MASTER_PORT": str(_FIRST_PORT + number * _PORT_STRIDE % (_PORT_SPAN * _PORT_STRIDE)),
        }
        choices = {
            "THESEUS_NICS": interfaces,
            "NCCL_SOCKET_IFNAME": "=mgmt0",
            "GLOO_SOCKET_IFNAME": interfaces,
        }
        made.append({**base, **{name: extra.get(name, value) for name, value in choices.items()}, **fixed})
    return made


class Hosts(Protocol):
    """What starts the ranks of a job."""

    def start(
        self,
        host: int,
        command: Sequence[str],
        *,
        environment: Mapping[str, str],
        stdout: int,
        stderr: int,
        descriptors: Mapping[str, int],
        user: str | None,
    ) -> Process: ...


class Job:
    """The ranks of one job. They end with wait(), kill() or the testbed; wait() and pump() read their output."""

    def __init__(
        self,
        bed: Hosts,
        command: Sequence[str],
        ranks: Sequence[tuple[int, Mapping[str, str], Mapping[str, int]]],
        on_line: Callable[[int, str], None] | None,
        user: str | None = None,
    ) -> None:
        """Starts `command` once for each (host, environment, descriptors) of `ranks`. Use Testbed.launch instead."""
        self.supervisor = Supervisor()

        def start(rank: int, output: int) -> Process:
            host, variables, passed = ranks[rank]
            return bed.start(
                host, command, environment=variables, stdout=output, stderr=output, descriptors=passed, user=user
            )

        try:
            for rank in range(len(ranks)):
                self.supervisor.add(partial(start, rank), partial(on_line or _print_line, rank))
        except BaseException:
            self.kill()
            raise

    @property
    def processes(self) -> list[HostProcess]:
        """The ranks' processes, in rank order."""
        return [cast(HostProcess, child.process) for child in self.supervisor.children]

    def wait(self, timeout: float | None = None) -> None:
        """Waits until all ranks have exited successfully. No rank is left running, even if this raises.

        Raises JobFailed for the first rank that fails, and TimeoutError after `timeout` seconds.
        """
        try:
            if failed := self.supervisor.join(timeout):
                raise JobFailed(failed.number, failed.exit_reason(), failed.last_lines)
            if running := self.running():
                raise TimeoutError(f"ranks {running} are still running after {timeout} s")
        finally:
            self.kill()

    def running(self) -> list[int]:
        """Returns the ranks that have not exited."""
        return self.supervisor.running()

    def pump(self, timeout: float) -> None:
        """Delivers the lines that ranks have printed. Waits at most `timeout` seconds for the first."""
        self.supervisor.pump(timeout)

    def kill(self) -> None:
        """Kills all ranks. May be called twice."""
        with contextlib.suppress(TestbedError):  # the ranks have ended with the testbed
            self.supervisor.stop()
        self.pump(0.0)
        with contextlib.suppress(TestbedError):
            self.supervisor.close()


def _print_line(rank: int, line: str) -> None:
    sys.stdout.write(f"[{rank}] {line}\n")
    sys.stdout.flush()
