"""What the agents report of their ranks. Times are seconds before the report, so the hosts' clocks need not agree."""

from __future__ import annotations

from typing import Annotated

import msgspec

from theseus_py.finding import Finding

__all__ = [
    "Call",
    "Cause",
    "Evidence",
    "Host",
    "Late",
    "Member",
    "Place",
    "Process",
    "SlowNic",
    "Wait",
    "host_label",
]


def host_label(host: str, otherwise: str) -> str:
    """Returns the name that the user gave a member (THESEUS_HOST, NCCL_HOSTID). Other members' names are unreadable."""
    kind, _, name = host.partition(":")
    return name if kind in ("virtual", "named") else otherwise


class Call(msgspec.Struct, frozen=True, array_like=True):
    """A call that a rank has entered."""

    kind: str  # a collective's name, "send" or "recv"
    request: int = 0  # 0 for sends and receives
    count: int = 0  # elements; bytes for sends and receives
    dtype: str = "float32"
    peer: int = -1  # of a send or receive; -1: any rank
    order: int = 0  # among the calls of its process
    age: float = 0.0

    @property
    def collective(self) -> str:
        """What must be equal on all ranks, as text."""
        return (
            f"{self.kind} of {self.dtype}" if self.kind == "AllToAllV" else f"{self.kind} of {self.count} {self.dtype}"
        )


class Wait(msgspec.Struct, frozen=True):
    """A wait that is going on."""

    seconds: float
    stalled: float  # since data last moved
    request: int = 0  # 0: the wait is for transfers, or for an uneven all-to-all
    peers: tuple[int, ...] = ()  # whose messages or room the rank lacks; -1: any rank
    derives: bool = False  # the rank is in a split or a grow


class Member(msgspec.Struct, frozen=True):
    """One rank of one communicator."""

    communicator: str
    rank: int
    ranks: Annotated[int, msgspec.Meta(ge=1, le=1 << 24)]
    name: str = ""
    calls: tuple[Call, ...] = ()  # the last ones, oldest first
    calls_from: int = 0  # `calls` has all of the rank's calls from this order on
    waits: tuple[Wait, ...] = ()
    failure: str = ""
    profiled: bool = False  # a rank of the real NCCL, whose waits show only if it uses the network itself
    ended: float | None = None  # since it failed, or else was closed
    closed: bool = False


class Late(msgspec.Struct, frozen=True):
    """A rank that the others wait for in every step."""

    rank: int  # in its largest communicator
    host: str
    communicator: str  # the first 8 digits of the one that shows it best,
    place: int  # and its rank there
    seconds: float  # for which it has been late
    waited: float  # the share of the time that it is in calls
    others_waited: float


class Process(msgspec.Struct, frozen=True):
    """A process with at least one rank."""

    pid: int
    members: tuple[Member, ...]
    stopped: bool = False  # by a signal or a debugger
    silent: float = 0.0  # since its last heartbeat
    unlisted: int = 0  # ranks that its call page has no room for
    ended: float | None = None  # since its end
    status: int | None = None  # its exit status, or minus its signal; None: not known


class Host(msgspec.Struct, frozen=True):
    """One agent's report."""

    host: str  # as in the job's member list
    name: str
    processes: tuple[Process, ...]
    late: tuple[Late, ...] = ()  # from the leader, for the whole job


class SlowNic(msgspec.Struct, frozen=True):
    """A NIC that the healing monitor has found slow."""

    host_name: str
    nic: str
    address: str
    health: float
    avoidable: bool = True
    host: str = ""  # as in the job's member list
    direction: str = "both"  # or "send" or "receive", if only that one is known to be slow
    healed: bool = False  # plans that avoid it are in use
    avoided: bool = False  # traffic has moved off it, but nothing has measured the gain


class Place(msgspec.Struct, frozen=True):
    """A host, or one of its NICs."""

    host: str  # as in the job's member list
    host_name: str = ""
    nic: str = ""
    address: str = ""


class Cause(msgspec.Struct, frozen=True):
    """Something slow that the healing monitor cannot lay to one NIC (healing/causes.py)."""

    kind: str  # unsure, host, path, trunk or rank
    health: float
    nics: tuple[Place, ...] = ()
    sides: tuple[tuple[Place, ...], ...] = ()  # the two of a trunk; for a rank, the hosts that it may be on
    open: bool = False  # probes may yet tell more
    avoidable: bool = False  # a path is slow, and another one between the same hosts is not


class Evidence(msgspec.Struct, frozen=True):
    """The reports of all hosts."""

    hosts: tuple[Host, ...]
    unanswered: tuple[str, ...] = ()  # names or addresses of the hosts whose agent has not answered
    slow_nics: tuple[SlowNic, ...] = ()
    unwatched: str = ""  # why no monitor watches the NICs
    causes: tuple[Cause, ...] = ()
    listed: tuple[Finding, ...] = ()  # what the agents have found by themselves

    def living(self) -> Evidence:
        """Returns it without the ended processes and the closed communicators."""
        replace = msgspec.structs.replace

        def processes(host: Host) -> tuple[Process, ...]:
            running = (each for each in host.processes if each.ended is None)
            return tuple(replace(each, members=tuple(m for m in each.members if not m.closed)) for each in running)

        return replace(self, hosts=tuple(replace(host, processes=processes(host)) for host in self.hosts))
