"""Finds jobs whose agent cannot start: a rank answers in its place (csrc/bootstrap/agent/agent_absence.h)."""

from __future__ import annotations

import contextlib
import socket
from typing import NamedTuple

from theseus_py.agent.ipc.wire import BadFrame, Unpacker, listening_names, peer_is_same_user

__all__ = ["Absence", "find_absences"]

_ANSWER_SECONDS = 3.0
_LONGEST = 1 << 16


class Absence(NamedTuple):
    """Why a job has no agent on a host."""

    job: str
    host: str
    reason: str


def find_absences() -> list[Absence]:
    """Returns this user's jobs that have no agent on this host."""
    found = []
    for name in listening_names("-absent"):
        with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(OSError, BadFrame):
            connection.settimeout(_ANSWER_SECONDS)
            connection.connect(name)
            if peer_is_same_user(connection):
                reader = Unpacker(connection.recv(_LONGEST))
                found.append(Absence(*(reader.raw().decode(errors="replace") for _ in Absence._fields)))
    return sorted(found)
