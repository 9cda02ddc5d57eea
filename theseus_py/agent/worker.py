"""A worker process for slow tasks. It exits with the agent, even if the agent is killed.

Requests and answers are MessagePack of the types that the worker's function declares, each after its u32 length. The
agent decodes nothing else from a worker, because workers read untrusted plans.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import signal
import socket
import struct
import typing
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from typing import Any

import msgspec

from theseus_common.supervisor import exit_with_parent

__all__ = ["Worker", "WorkerDied", "WorkerError"]

_HEADER = struct.Struct("<I?")  # length; whether the payload is the text of an exception
_LONGEST_ANSWER = 64 << 20
_REAP_SECONDS = 0.5  # the agent's event loop stands still meanwhile


class WorkerError(Exception):
    """The worker's function raised an exception; the worker goes on."""


class WorkerDied(WorkerError):
    """The worker ended, or sent a malformed answer. The next call starts a new one."""


class Worker[Request, Answer]:
    """Runs one function in a separate process, which starts at the first call. Calls are serialised."""

    def __init__(self, function: Callable[[Request], Answer], niceness: int = 0) -> None:
        """`function` must be module-level and have annotations that msgspec understands."""
        self._function = function
        self._niceness = niceness
        self._answers = msgspec.msgpack.Decoder(_types_of(function)[1])
        self._turn = asyncio.Lock()
        self._running: tuple[BaseProcess, asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def call(self, request: Request) -> Answer:
        """Returns the function's result for `request`. Raises WorkerError if it raised or the worker died."""
        payload = msgspec.msgpack.encode(request)
        async with self._turn:
            try:
                failed, answer = await self._exchange(payload)
                if not failed:
                    return typing.cast(Answer, self._answers.decode(answer))
            except (OSError, EOFError, ValueError, msgspec.DecodeError, RecursionError) as error:
                self.close()
                raise WorkerDied(f"the worker process of {self._function.__name__} ended: {error!r}") from None
            except asyncio.CancelledError:
                self.close()  # or the next call would get this one's answer
                raise
        raise WorkerError(answer.decode(errors="replace"))

    @property
    def is_alive(self) -> bool:
        return self._running is not None and self._running[0].is_alive()

    def close(self) -> None:
        """Ends the process, if it runs."""
        if self._running is not None:
            (process, _, writer), self._running = self._running, None
            writer.transport.abort()
            process.kill()
            process.join(_REAP_SECONDS)  # multiprocessing reaps a late one when it starts the next

    async def _exchange(self, payload: bytes) -> tuple[bool, bytes]:
        if not self.is_alive:
            self.close()
        if self._running is None:
            self._running = await self._start()
        _, reader, writer = self._running
        writer.write(_HEADER.pack(len(payload), False) + payload)
        length, failed = _HEADER.unpack(await reader.readexactly(_HEADER.size))
        if length > _LONGEST_ANSWER:
            raise ValueError(f"an answer of {length} bytes is too long")
        return failed, await reader.readexactly(length)

    async def _start(self) -> tuple[BaseProcess, asyncio.StreamReader, asyncio.StreamWriter]:
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_connection(sock=ours)
            arguments = (self._function, theirs, os.getpid(), self._niceness)
            process = multiprocessing.get_context("spawn").Process(target=_serve, args=arguments, daemon=True)
            try:
                process.start()
            except OSError:
                writer.transport.abort()
                raise
        return process, reader, writer


def _types_of(function: Callable[[Any], Any]) -> tuple[Any, Any]:
    request, answer = typing.get_type_hints(function).values()
    return request, answer


def _serve(function: Callable[[Any], Any], connection: socket.socket, parent: int, niceness: int) -> None:
    exit_with_parent(parent)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with contextlib.suppress(OSError):  # a sandbox may refuse it
        os.nice(niceness)
    requests = msgspec.msgpack.Decoder(_types_of(function)[0])
    with connection, connection.makefile("rb") as stream:
        while len(header := stream.read(_HEADER.size)) == _HEADER.size:
            payload = stream.read(_HEADER.unpack(header)[0])
            try:
                answer, failed = msgspec.msgpack.encode(function(requests.decode(payload))), False
            except Exception as error:
                answer, failed = repr(error).encode(errors="replace"), True
            connection.sendall(_HEADER.pack(len(answer), failed) + answer)
