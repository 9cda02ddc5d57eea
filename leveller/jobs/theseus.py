"""Processes of jobs on Theseus: they report their progress and mark their own connections.

A stream of frames over an abstract Unix socket, little-endian: u32 length of the payload, u32 type, payload; text is
u32 length and bytes.

    HELLO       1  ->  u32 version, u32 pid, text job, u32 rank, u32 ranks, text host
    LEVEL       2  <-  u32 level of the job, 0 the lowest, u32 levels
    CONNECTIONS 3  ->  u32 count, for each: source and destination (16 bytes, IPv4 mapped into IPv6), u16 their ports
    STEP        4  ->  u64 iterations completed (0: they can no longer be counted), u64 nanoseconds (CLOCK_MONOTONIC)
    RDMA_PATHS  5  ->  u32 classes in the site's table, u32 count, for each: the gids of the own port and the peer's

Another greeting, and what follows it, is that of a process whose RDMA queue pairs can be marked: see pairs.py.

The library (csrc/ranks/priority/job_level.cc) lists the connections that it marks itself. Over RDMA it has a queue
pair for each class, so all pairs between two ports count as one flow. `theseus_py.step()` reports steps over a separate
connection. There is one socket per network namespace. A client is identified by SO_PEERCRED, not by the `pid` that it
sends, and it can only name a job of its own user.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from leveller.core.model import FiveTuple
from leveller.core.owners import LONGEST_NAME, Claim, is_job_name
from leveller.jobs import pairs
from leveller.jobs.processes import user_name
from theseus_common.frames import BadFrame, Unpacker, frame, peer_credentials, read_frame

__all__ = ["NAME", "BadFrame", "TheseusJobs", "parse_connections", "parse_hello", "parse_rdma_paths"]

NAME = "\0theseus-leveller"
VERSION = 1
HELLO, LEVEL, CONNECTIONS, STEP, RDMA_PATHS = 1, 2, 3, 4, 5
_STEP = struct.Struct("<QQ")
_CONNECTION = struct.Struct("<16s16sHH")
_RDMA_HEAD = struct.Struct("<II")
_RDMA_PATH = struct.Struct("<16s16s")
#: The source ports of real RoCE v2 packets begin here.
_FIRST_ROCE_PORT = 0xC000
_ONE_LEVEL = "all RDMA traffic of a process has one level, the lowest of its flows"
_LONGEST = 1 << 17
_MAX_CONNECTIONS_A_USER = 2048
#: Seconds by which a step may be older than its arrival. A process in a time namespace has another clock.
_MAX_DELAY = 60.0
_GREETING_SECONDS = 5.0
_log = logging.getLogger("leveller.agent")


def parse_hello(payload: bytes) -> str:
    """Returns the job that a process claims. Raises BadFrame for a malformed HELLO or another version."""
    fields = Unpacker(payload)
    if len(payload) < 12 or fields.u32() != VERSION:
        raise BadFrame(f"its greeting is not of version {VERSION}")
    fields.u32()  # the pid; only the kernel's is trusted
    job = fields.raw().decode(errors="replace")
    if not is_job_name(job):
        raise BadFrame(f"invalid job name {job[:40]!r}: expected 1 to {LONGEST_NAME} characters, no control characters")
    return job


def parse_connections(payload: bytes) -> frozenset[FiveTuple]:
    """Returns the connections that a process marks itself. Raises BadFrame."""
    if len(payload) < 4 or len(payload) != 4 + _CONNECTION.size * struct.unpack_from("<I", payload)[0]:
        raise BadFrame("malformed list of connections")
    return frozenset(
        FiveTuple("tcp", _address(source), source_port, _address(destination), destination_port)
        for source, destination, source_port, destination_port in _CONNECTION.iter_unpack(payload[4:])
    )


def parse_rdma_paths(payload: bytes, number: int) -> tuple[frozenset[FiveTuple], bool]:
    """Returns a process's flows over RDMA, and whether it has the site's table. Raises BadFrame.

    number: stands for the source port, and tells the flows from those of other processes between the same ports
    """
    head, paths = payload[: _RDMA_HEAD.size], payload[_RDMA_HEAD.size :]
    if len(head) < _RDMA_HEAD.size or len(paths) != _RDMA_PATH.size * _RDMA_HEAD.unpack(head)[1]:
        raise BadFrame("malformed list of RDMA paths")
    flows = frozenset(
        FiveTuple("udp", _address(source), number, _address(destination), pairs.ROCE_PORT)
        for source, destination in _RDMA_PATH.iter_unpack(paths)
    )
    return flows, _RDMA_HEAD.unpack(head)[0] > 0


def _address(raw: bytes) -> str:
    address = ipaddress.IPv6Address(raw)
    return str(address.ipv4_mapped or address)


@dataclass(eq=False)
class _Process:
    """marks: the connections that it marks itself; none of `theseus_py.step()`. told: its level, and of how many.

    rdma, has_table, number: as of `parse_rdma_paths`
    """

    pid: int
    claim: Claim
    writer: asyncio.StreamWriter
    marks: Collection[FiveTuple] = field(default_factory=frozenset)
    told: tuple[int, int] = (0, 1)
    rdma: Collection[FiveTuple] = field(default_factory=frozenset)
    has_table: bool = False
    number: int = 0


class TheseusJobs:
    """Serves local processes. Steps go to `on_step(pid, step, seconds)`, and RDMA clients to `queue_pairs`."""

    def __init__(self, on_step: Callable[[int, int, float], None], queue_pairs: pairs.QueuePairs | None = None) -> None:
        self._on_step = on_step
        self._queue_pairs = queue_pairs
        self._server: asyncio.AbstractServer | None = None
        self._processes: set[_Process] = set()
        self._connections: Counter[int] = Counter()
        self._last_warning: dict[int, str] = {}
        self._news = False

    @property
    def processes(self) -> dict[int, Claim]:
        """The job that each connected process names, with the process's user, by its pid."""
        return {each.pid: each.claim for each in self._processes}

    def marked_flows_of(self, pids: Collection[int]) -> set[FiveTuple]:
        """Returns the TCP connections that some processes mark themselves, which are those of their calls."""
        return {flow for each in self._processes if each.pid in pids for flow in each.marks}

    def rdma_flows_of(self, pids: Collection[int]) -> set[FiveTuple]:
        """Returns the flows that some processes have over RDMA."""
        return {flow for each in self._processes if each.pid in pids for flow in each.rdma}

    async def listen(self) -> None:
        """Opens the socket. OSError: another agent of this network namespace has it."""
        listener = socket.socket(socket.AF_UNIX)
        try:
            listener.bind(NAME)
            self._server = await asyncio.start_unix_server(self._serve, sock=listener)
        except OSError as error:
            listener.close()
            why = "another agent of LEVELLER runs in this network namespace: stop it first"
            raise OSError(error.errno, why) from error

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for each in self._processes:
            each.writer.close()

    def news(self) -> bool:
        """Returns whether any process has changed its connections since the last call."""
        before, self._news = self._news, False
        return before

    def tell(
        self, wanted: Mapping[FiveTuple, int], levels: int, flows_of: Callable[[int], Collection[FiveTuple]]
    ) -> dict[FiveTuple, str]:
        """Tells processes their levels. Returns the flows that they mark themselves, each with why it fails, or "".

        wanted: the level of each flow, 0 to `levels` - 1. A process has one level, the highest of its connections:
        those that are to have another are left to the caller. Nobody else can mark its RDMA flows, so with those it has
        the lowest of them, which costs the others nothing unless they contend.
        flows_of: the flows of the job that a pid belongs to; a process cannot affect other flows
        """
        own: dict[FiveTuple, str] = {}
        for each in self._processes:
            held = flows_of(each.pid)
            mine = [flow for flow in each.marks if flow in wanted and flow in held]
            rdma = [flow for flow in each.rdma if flow in wanted and flow in held]
            level = min(wanted[flow] for flow in rdma) if rdma else max((wanted[flow] for flow in mine), default=0)
            self._send_level(each, (level, levels) if mine or rdma else (0, 1))
            own.update((flow, "") for flow in mine if wanted[flow] == level)
            for flow in rdma:
                own[flow] = pairs.NO_TABLE if not each.has_table else "" if wanted[flow] == level else _ONE_LEVEL
        return own

    def _unused_number(self) -> int:
        used = {each.number for each in self._processes}
        return next((number for number in range(1, _FIRST_ROCE_PORT) if number not in used), 0)

    def _send_level(self, process: _Process, told: tuple[int, int]) -> None:
        if process.told == told:
            return
        process.told = told
        with suppress(OSError, RuntimeError):
            process.writer.write(frame(LEVEL, struct.pack("<II", *told)))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        pid, uid = peer_credentials(writer.get_extra_info("socket"))
        self._connections[uid] += 1
        try:
            if self._connections[uid] > _MAX_CONNECTIONS_A_USER:
                raise BadFrame(f"a user has at most {_MAX_CONNECTIONS_A_USER} connections")
            kind, payload = await asyncio.wait_for(_frame(reader), _GREETING_SECONDS)
            if kind == pairs.HELLO and self._queue_pairs is not None:
                await self._queue_pairs.serve(pid, payload, lambda: _frame(reader), writer, uid)
            elif kind == HELLO:
                await self._read_frames(_Process(pid, Claim(parse_hello(payload), user_name(uid)), writer), reader)
            else:
                raise BadFrame("its first frame is not a HELLO")
        except (BadFrame, ValueError, struct.error) as error:
            if self._last_warning.get(uid) != str(error):  # a refused process tries again every few seconds
                self._last_warning[uid] = str(error)
                _log.warning("process %d of user %s is refused: %s", pid, user_name(uid), error)
        except (OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            pass  # the process has ended, or the agent does
        finally:
            self._connections[uid] -= 1
            with suppress(OSError, RuntimeError):
                writer.close()

    async def _read_frames(self, process: _Process, reader: asyncio.StreamReader) -> None:
        self._processes.add(process)
        try:
            while True:
                kind, payload = await _frame(reader)
                if kind == STEP and len(payload) == _STEP.size:
                    step, nanoseconds = _STEP.unpack(payload)
                    said, now = nanoseconds * 1e-9, time.monotonic()
                    self._on_step(process.pid, step, said if now - _MAX_DELAY <= said <= now else now)
                elif kind == CONNECTIONS:
                    process.marks = parse_connections(payload)
                    self._news = True
                elif kind == RDMA_PATHS:
                    process.number = process.number or self._unused_number()
                    process.rdma, process.has_table = parse_rdma_paths(payload, process.number)
        finally:
            self._processes.discard(process)


async def _frame(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    await asyncio.sleep(0)  # buffered frames are read without a wait, so a flood would hold up all other jobs
    return await read_frame(reader, _LONGEST)
