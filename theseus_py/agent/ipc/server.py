"""The Unix socket that ranks and commands of this node connect to."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from theseus_py.agent.ipc.call_times import is_call_times, read_call_times
from theseus_py.agent.ipc.calls import CallWatch
from theseus_py.agent.ipc.connected import Connected, read_connected
from theseus_py.agent.ipc.reports import Reports
from theseus_py.agent.ipc.standing import Standing, read_standing
from theseus_py.agent.ipc.waits import is_waits, read_waits
from theseus_py.agent.ipc.wire import (
    LONGEST_REQUEST,
    VERSION,
    BadFrame,
    Frame,
    FrameReader,
    Kind,
    Packer,
    Role,
    Unpacker,
    encode_frame,
    peer_is_same_user,
    peer_pid,
)
from theseus_py.errors import TheseusError

__all__ = ["Client", "Handler", "Server", "bind"]

_MAX_CLIENTS = 4096
_MAX_QUEUED = 128 << 20
_HELLO_SECONDS = 10.0
_PAUSE_SECONDS = 0.1


class Client:
    """One connection, of a rank's process or of a command."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._outbound: deque[tuple[bytes, int | None]] = deque()
        self._queued = 0
        self._loop = asyncio.get_running_loop()
        self._writing = False
        self.role = Role.COMMAND
        self.pid = peer_pid(connection)  # from the kernel: the pid in HELLO may be from another pid namespace
        self.nonce = 0
        self.greeted = False
        self.flow_page: int | None = None
        self.calls: CallWatch | None = None
        self.highest_kind = 0  # of the frames that it knows, if it has said so
        self.diagnosis = ""
        self.reports = Reports()
        self.waits: list[dict[str, Any]] = []
        self.call_times: deque[bytes] = deque(maxlen=64)  # reports that the meter has not taken
        self.standing: Standing | None = None
        self.connected = Connected()
        self.reported_trouble = ("", "")
        self.appends: deque[tuple[int, bytes, int | None]] = deque()  # not yet examined: ticket, record, descriptor

    @property
    def is_open(self) -> bool:
        return self._connection.fileno() >= 0

    def send_result(self, ticket: int, code: int, sentence: str) -> None:
        """Answers an append."""
        self.send(Kind.RESULT, Packer().u64(ticket).u32(code).text(sentence).take())

    def send_diagnosis(self, text: str) -> None:
        if text != self.diagnosis and self.highest_kind >= Kind.DIAGNOSIS:
            self.diagnosis = text
            self.send(Kind.DIAGNOSIS, Packer().text(text).take())

    def send(self, kind: int, payload: bytes, descriptor: int | None = None) -> None:
        """Queues a frame with a duplicate of `descriptor`. The caller keeps the original."""
        if not self.is_open:
            return
        copy = None if descriptor is None else os.dup(descriptor)
        data = encode_frame(kind, payload, descriptor=copy is not None)
        self._outbound.append((data, copy))
        self._queued += len(data)
        self.flush()

    def flush(self) -> None:
        """Sends as much as the socket accepts. Disconnects a client that has stopped reading."""
        try:
            while self._outbound:
                data, descriptor = self._outbound.popleft()
                try:
                    if descriptor is None:
                        sent = self._connection.send(data, socket.MSG_NOSIGNAL)
                    else:
                        sent = socket.send_fds(self._connection, [data], [descriptor], socket.MSG_NOSIGNAL)
                except BlockingIOError:
                    self._outbound.appendleft((data, descriptor))
                    break
                if descriptor is not None:
                    os.close(descriptor)
                self._queued -= sent
                if sent < len(data):
                    self._outbound.appendleft((data[sent:], None))
        except OSError:
            for _, descriptor in self._outbound:
                if descriptor is not None:
                    os.close(descriptor)
            self._outbound.clear()
            self._queued = 0
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)  # the reader will see end of file
        if self._queued > _MAX_QUEUED:
            self.close()
        self._want_to_write(bool(self._outbound))

    def _want_to_write(self, wanted: bool) -> None:
        if wanted == self._writing or not self.is_open:
            return
        self._writing = wanted
        if wanted:
            self._loop.add_writer(self._connection, self.flush)
        else:
            self._loop.remove_writer(self._connection)

    def close(self) -> None:
        if not self.is_open:
            return
        self._loop.remove_reader(self._connection)
        self._want_to_write(False)
        for _, descriptor in self._outbound:
            if descriptor is not None:
                os.close(descriptor)
        self._outbound.clear()
        if self.flow_page is not None:
            os.close(self.flow_page)
            self.flow_page = None
        self._connection.close()


class Handler(Protocol):
    """The agent's callbacks for its clients. They run on the event loop; BadFrame disconnects the client."""

    def accepts(self, job: str, host: str) -> bool: ...
    def greet(self, client: Client) -> None: ...
    def leave(self, client: Client) -> None: ...
    def on_members(self, client: Client, payload: bytes) -> None: ...
    def append(self, client: Client, ticket: int, record: bytes, descriptor: int | None) -> None: ...
    def query(self, client: Client, ticket: int, subject: str) -> None: ...
    def kept_log(self, descriptor: int) -> None: ...
    def former_log(self, descriptor: int, plans: str) -> None: ...


def bind(name: str) -> socket.socket | None:
    """Returns a listener on an abstract name, or None if it is taken. This ensures one agent per job and host."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.bind(name)
        listener.listen(256)
    except OSError:
        listener.close()
        return None
    listener.setblocking(False)
    return listener


class Server:
    """Accepts clients and dispatches their frames to the handler."""

    def __init__(self, listener: socket.socket, handler: Handler) -> None:
        self._listener = listener
        self._handler = handler
        self.clients: set[Client] = set()
        self._kinds: dict[int, Callable[[Client, Frame], None]] = {
            Kind.MEMBERS: self._members,
            Kind.APPEND: self._append,
            Kind.QUERY: self._query,
            Kind.REPORT: self._report,
            Kind.STANDING: self._standing,
            Kind.CONNECTED: self._connected,
            Kind.KEPT_LOG: self._kept_log,
            Kind.CALL_PAGE: self._call_page,
            Kind.FORMER_LOG: self._former_log,
        }
        self._listen()

    def _listen(self) -> None:
        if self._listener.fileno() >= 0:
            asyncio.get_running_loop().add_reader(self._listener, self._accept)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._listener)
        self._listener.close()
        for client in list(self.clients):
            client.close()
        self.clients.clear()

    @property
    def ranks(self) -> list[Client]:
        return [client for client in self.clients if client.greeted and client.role == Role.RANK]

    def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(64):
            try:
                connection, _address = self._listener.accept()
            except BlockingIOError:
                return
            except OSError:  # while descriptors have run out, the listener stays readable
                loop.remove_reader(self._listener)
                loop.call_later(_PAUSE_SECONDS, self._listen)
                return
            connection.setblocking(False)
            if not peer_is_same_user(connection) or len(self.clients) >= _MAX_CLIENTS:
                connection.close()
                continue
            client = Client(connection)
            self.clients.add(client)
            reader = FrameReader(LONGEST_REQUEST)
            loop.add_reader(connection, self._read, client, connection, reader)
            loop.call_later(_HELLO_SECONDS, self._drop_if_silent, client, reader)

    def _drop_if_silent(self, client: Client, reader: FrameReader) -> None:
        if client.is_open and not client.greeted:
            reader.close()
            self._drop(client)

    def _read(self, client: Client, connection: socket.socket, reader: FrameReader) -> None:
        try:
            frames = reader.receive(connection)
        except BlockingIOError:
            return
        except (OSError, BadFrame):
            frames = None
        if frames is None or not self._take(client, frames):
            reader.close()
            self._drop(client)

    def _take(self, client: Client, frames: list[Frame]) -> bool:
        """Dispatches frames and closes unclaimed descriptors. Returns False if the client must be disconnected."""
        good = True
        for frame in frames:
            try:
                if good:
                    self._dispatch(client, frame)
            except BadFrame:
                good = False
            finally:
                if frame.descriptor is not None:
                    os.close(frame.descriptor)
        return good and client.is_open

    def _drop(self, client: Client) -> None:
        if client not in self.clients:
            return
        self.clients.discard(client)
        client.close()
        if client.calls is not None:
            client.calls.disconnect()
        if client.greeted:
            self._handler.leave(client)

    def _dispatch(self, client: Client, frame: Frame) -> None:
        if frame.kind == Kind.HELLO and not client.greeted:
            return self._hello(client, frame)
        if not client.greeted or frame.kind not in self._kinds:
            raise BadFrame("unexpected frame type")
        self._kinds[frame.kind](client, frame)

    def _hello(self, client: Client, frame: Frame) -> None:
        reader = Unpacker(frame.payload)
        version, _, role, client.nonce = reader.u32(), reader.u32(), reader.u32(), reader.u64()
        job, host = reader.text(), reader.text()
        reader.end()
        if version != VERSION or role not in list(Role) or not self._handler.accepts(job, host):
            raise BadFrame("the client has another version or job")
        client.role = Role(role)
        if frame.descriptor is not None:
            client.flow_page, frame.descriptor = frame.descriptor, None
        client.greeted = True
        self._handler.greet(client)

    def _members(self, client: Client, frame: Frame) -> None:
        self._handler.on_members(client, frame.payload)

    def _append(self, client: Client, frame: Frame) -> None:
        reader = Unpacker(frame.payload)
        ticket, record = reader.u64(), reader.raw()
        reader.end()
        descriptor, frame.descriptor = frame.descriptor, None  # the handler now owns it
        self._handler.append(client, ticket, record, descriptor)

    def _query(self, client: Client, frame: Frame) -> None:
        reader = Unpacker(frame.payload)
        ticket, subject = reader.u64(), reader.text()
        reader.end()
        self._handler.query(client, ticket, subject)

    def _report(self, client: Client, frame: Frame) -> None:
        if client.role == Role.RANK and is_waits(frame.payload):
            client.waits = read_waits(frame.payload)
        elif client.role == Role.RANK and is_call_times(frame.payload):
            client.call_times.append(read_call_times(frame.payload))
        elif client.role == Role.RANK:
            client.reports.take(frame.payload, time.monotonic())

    def _standing(self, client: Client, frame: Frame) -> None:
        if client.role == Role.RANK:
            client.standing = read_standing(frame.payload)

    def _connected(self, client: Client, frame: Frame) -> None:
        client.connected = read_connected(frame.payload)

    def _kept_log(self, client: Client, frame: Frame) -> None:
        if client.role == Role.RANK and frame.descriptor is not None:
            self._handler.kept_log(frame.descriptor)

    def _former_log(self, client: Client, frame: Frame) -> None:
        if client.role == Role.RANK and frame.descriptor is not None:
            self._handler.former_log(frame.descriptor, Unpacker(frame.payload).text())

    def _call_page(self, client: Client, frame: Frame) -> None:
        client.highest_kind = Unpacker(frame.payload).u32() if frame.payload else 0
        if client.role == Role.RANK and frame.descriptor is not None:
            with contextlib.suppress(TheseusError):  # of another build: `theseus diagnose` then misses these ranks
                client.calls = CallWatch(frame.descriptor, client.pid)
