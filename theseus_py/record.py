"""The lines of a job's record, a JSON-lines file that the agents write and `theseus report` reads. Pure.

Times are Unix seconds, and speeds bytes a second. Hosts and NICs have the names that an operator knows them by.
"""

from __future__ import annotations

from typing import Literal

import msgspec

__all__ = ["VERSION", "AnyLine", "End", "Event", "Header", "Host", "Hosts", "Nic", "Sample", "Schedule", "Schedules"]

VERSION = 1


class _Line(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="kind", tag=str.lower):
    time: float


class Header(_Line, frozen=True):
    """The first line, and again whenever an agent restarts. `host` wrote the file."""

    version: int
    job: str
    host: str


class Nic(msgspec.Struct, frozen=True, omit_defaults=True):
    """`speed`: when healthy; 0: not known."""

    name: str
    speed: float = 0.0


class Host(msgspec.Struct, frozen=True):
    """`name` is unique in the job."""

    name: str
    ranks: int
    nics: tuple[Nic, ...]


class Hosts(_Line, frozen=True):
    """All hosts of the job, whenever they or their NICs have changed."""

    hosts: tuple[Host, ...]


class Event(_Line, frozen=True):
    """`text` is the line that the job's output got.

    slow: a NIC was found slow, or its speed has changed; `health` is the fraction left
    healed: plans that avoid it are in use, and were measured to be faster
    restored: it is healthy again
    network: paths are slow, but no NIC is to blame; with `nic`: traffic avoids that NIC, and the gain is not measured
    lost, joined: a rank has died, or a replacement has come
    warning: anything else, such as that healing does not work
    """

    what: Literal["slow", "healed", "restored", "network", "lost", "joined", "warning"]
    text: str
    host: str = ""
    nic: str = ""
    health: float | None = None
    speed: float | None = None
    rank: int | None = None


class Sample(_Line, frozen=True):
    """The whole job in the `seconds` before `time`.

    steps: training steps, or else repetitions of the job's calls; None: not known
    waiting: the seconds that a rank has spent waiting in calls, on average
    host_bytes: what a host has sent to other hosts, on average
    waited_for: for the few ranks that others waited for most, the rank, its host and the seconds
    earlier_steps: in the first sample with steps, those that the job made while they could not be counted
    """

    seconds: float
    steps: float | None = None
    waiting: float = 0.0
    host_bytes: float = 0.0
    waited_for: tuple[tuple[int, str, float], ...] = ()
    earlier_steps: int = 0


class Schedule(msgspec.Struct, frozen=True):
    """What runs the calls of these sizes."""

    communicator: str
    ranks: int
    collective: str
    from_bytes: int
    to_bytes: int
    schedule: str
    library: Literal["theseus", "nccl"]


class Schedules(_Line, frozen=True):
    """All that are in use, whenever they have changed."""

    schedules: tuple[Schedule, ...]


class End(_Line, frozen=True):
    """The last rank of the writing host has ended."""


AnyLine = Header | Hosts | Event | Sample | Schedules | End
