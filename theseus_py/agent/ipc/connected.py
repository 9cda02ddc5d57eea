"""The hosts that the living communicators of a rank's process connect it to (csrc/hot_swap/connected_hosts.h).

Payload of CONNECTED: u32 number, number x (text job, text host, u32 ranks). A host of the process's own job has an
empty job and is given by its identity. One of another job is given by its name.
"""

from __future__ import annotations

from dataclasses import dataclass

from theseus_py.agent.ipc.wire import Unpacker
from theseus_py.record import Host

__all__ = ["Connected", "read_connected"]


@dataclass(frozen=True)
class Connected:
    """`partners` are the hosts of other jobs."""

    hosts: frozenset[str] = frozenset()
    partners: tuple[Host, ...] = ()


def read_connected(payload: bytes) -> Connected:
    """Raises BadFrame."""
    reader = Unpacker(payload)
    rows = [(reader.text(), reader.text(), reader.u32()) for _ in range(reader.u32())]
    reader.end()
    partners = (Host(f"{job}/{host}", ranks, (), job) for job, host, ranks in rows if job)
    return Connected(frozenset(host for job, host, _ in rows if not job), tuple(partners))
