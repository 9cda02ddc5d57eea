"""The agent's protocol with ranks (csrc/bootstrap/agent/agent_client.cc) and commands, over an abstract Unix socket.

A stream of frames, little-endian: u32 length of the payload, u32 type, payload. The type's highest bit says that one
descriptor comes along (SCM_RIGHTS); descriptors come in the order of their frames. `text` is u32 length and bytes. Both
sides check the other's user id (SO_PEERCRED) before anything else.

    HELLO    ->  u32 version, u32 pid, u32 role, u64 nonce, text job, text host; with the flow page's descriptor where
                 there is one. Nonce and ticket identify an append, so a repeated request is applied only once.
    WELCOME  <-  u32 version, u64 log id (0: none yet), text address, text job, text host, text folder of the plans;
                 with the log's descriptor where there is a log. Comes again whenever any of this changes.
    FOLDER   <-  to ranks, before each WELCOME: the descriptor of that folder, whose path a container may not have
    MEMBERS  ->  hosts that belong to the job (raft/members.py)
    MEMBERS  <-  to ranks, when it changes: the merged list
    APPEND   ->  u64 ticket, text record; with the plan's descriptor where the record names a hash
    RESULT   <-  u64 ticket, u32 code (csrc/base/result.h), text sentence
    QUERY    ->  u64 ticket, text subject ("status" or "evidence")
    ANSWER   <-  u64 ticket, text JSON
    REPORT   ->  a rank's statistics (reports.py, waits.py); not answered
    STANDING ->  how far a rank's process follows the log: standing.py
    CONNECTED -> the hosts of the process's living communicators: connected.py
    KEPT_LOG ->  the descriptor of the log that an earlier agent gave the process: recovery.py
    FORMER_LOG -> text folder of the plans, with the descriptor of the log of the process's former job name: carry.py
    CALL_PAGE -> the descriptor of the process's call page (calls.py), and optionally u32 the highest type of
                 frame that the rank knows. A rank disconnects at any other.
    TROUBLE  <-  to ranks, when it changes: text why the job has lost its healing, text any other warning; empty: none
    NEWS     <-  to one rank of the job: text that it prints
    DIAGNOSIS <- to ranks, when it changes: text what holds the job up, for the error of a timeout; empty: nothing
"""

from __future__ import annotations

import contextlib
import enum
import os
import re
import socket
from dataclasses import dataclass, field

from theseus_common.frames import HEADER, BadFrame, Packer, Unpacker, frame, parse_header, peer_credentials

__all__ = [
    "LONGEST_ANSWER",
    "LONGEST_REQUEST",
    "VERSION",
    "BadFrame",
    "Frame",
    "FrameReader",
    "Kind",
    "Packer",
    "Role",
    "Unpacker",
    "encode_frame",
    "listening_names",
    "name_hash",
    "peer_is_same_user",
    "peer_pid",
    "socket_name",
]

VERSION = 2
LONGEST_REQUEST = 4 << 20  # what an agent reads
LONGEST_ANSWER = 64 << 20  # what its clients read
_MAX_DESCRIPTORS = 8
_WITH_DESCRIPTOR = 0x80000000
_NAME_PREFIX = "theseus-agent"


class Kind(enum.IntEnum):
    """Types of frames."""

    HELLO = 1
    WELCOME = 2
    MEMBERS = 3
    APPEND = 4
    RESULT = 5
    QUERY = 6
    ANSWER = 7
    REPORT = 8
    FOLDER = 9
    STANDING = 10
    TROUBLE = 11
    KEPT_LOG = 12
    CALL_PAGE = 13
    FORMER_LOG = 14
    NEWS = 15
    DIAGNOSIS = 16
    CONNECTED = 17


class Role(enum.IntEnum):
    """The kind of client. Only ranks keep an agent alive."""

    RANK = 0
    COMMAND = 1


@dataclass
class Frame:
    """One frame. Its receiver owns the descriptor."""

    kind: int
    payload: bytes
    descriptor: int | None = None


def name_hash(job: str, host: str) -> int:
    """Returns FNV-1a over both names, as csrc/bootstrap/agent/agent_client.cc computes it."""
    value = 0xCBF29CE484222325
    for byte in job.encode() + b"\0" + host.encode():
        value = ((value ^ byte) * 0x100000001B3) & 0xFFFFFFFFFFFFFFFF
    return value


def listening_names(suffix: str = "") -> list[str]:
    """Returns the names of this user's agents in this network namespace, or those with `suffix` behind them."""
    pattern = re.compile(rf"@({_NAME_PREFIX}-{os.getuid()}-[0-9a-f]{{16}}{re.escape(suffix)})$", re.MULTILINE)
    with contextlib.suppress(OSError), open("/proc/net/unix", errors="replace") as table:
        return sorted({"\0" + name for name in pattern.findall(table.read())})
    return []


def socket_name(job: str, host: str) -> str:
    """Returns the agent's abstract name, with its leading zero byte."""
    return f"\0{_NAME_PREFIX}-{os.getuid()}-{name_hash(job, host):016x}"


def peer_is_same_user(connection: socket.socket) -> bool:
    """Returns whether the process at the other end of a Unix socket runs as this user."""
    return peer_credentials(connection)[1] == os.geteuid()


def peer_pid(connection: socket.socket) -> int:
    """Returns that process's id in this pid namespace; 0 where it has none here."""
    return peer_credentials(connection)[0]


def encode_frame(kind: int, payload: bytes, *, descriptor: bool = False) -> bytes:
    """Returns a frame's bytes; the descriptor itself goes along with the first of them."""
    return frame(kind | (_WITH_DESCRIPTOR if descriptor else 0), payload)


@dataclass
class FrameReader:
    """Splits the stream of a Unix socket into frames."""

    limit: int
    _bytes: bytearray = field(default_factory=bytearray)
    _descriptors: list[int] = field(default_factory=list)

    def receive(self, connection: socket.socket) -> list[Frame] | None:
        """Reads once and returns the complete frames; None at end of file. Raises BadFrame or OSError."""
        data, descriptors, flags, _ = socket.recv_fds(connection, 1 << 18, _MAX_DESCRIPTORS)
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        self._descriptors += descriptors
        if flags & socket.MSG_CTRUNC or len(self._descriptors) > _MAX_DESCRIPTORS:
            raise BadFrame("too many descriptors in one message")
        if not data:
            return None
        self._bytes += data
        return self._cut()

    def _cut(self) -> list[Frame]:
        frames: list[Frame] = []
        while len(self._bytes) >= HEADER.size:
            kind, length = parse_header(self._bytes, self.limit)
            if len(self._bytes) < HEADER.size + length:
                break
            descriptor = None
            if kind & _WITH_DESCRIPTOR:
                if not self._descriptors:
                    raise BadFrame("an announced descriptor is missing")
                descriptor = self._descriptors.pop(0)
            payload = bytes(self._bytes[HEADER.size : HEADER.size + length])
            del self._bytes[: HEADER.size + length]
            frames.append(Frame(kind & ~_WITH_DESCRIPTOR, payload, descriptor))
        return frames

    def close(self) -> None:
        """Closes unclaimed descriptors."""
        for descriptor in self._descriptors:
            os.close(descriptor)
        self._descriptors.clear()
