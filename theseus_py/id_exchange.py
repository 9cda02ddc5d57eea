"""How rank 0 of a launch hands a unique id to the other ranks: the sockets behind `launch.exchange_unique_id`.

    rank 0 -> greeting   which exchange it serves, and a random value
    rank   -> request    which exchange it wants, its rank, a random value, an HMAC over greeting and request
    rank 0 -> answers    "admitted"; once all ranks have arrived, an HMAC and the masked id; or an error

The HMACs and the mask are keyed with THESEUS_JOIN_SECRET, which is never sent. Without one the key is empty, and any
process that knows the launcher's variables can join.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import hmac
import ipaddress
import math
import os
import selectors
import socket
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from theseus_py import _core, settings
from theseus_py.errors import InvalidArgument, InvalidUsage, RemoteError, SystemError_, TheseusError, Timeout, from_code

__all__ = ["Exchange", "ask", "serve"]

_MAGIC = b"THESEUS2"
_NAME = struct.Struct("!8s16sII")  # magic, hash of the job's name, ranks, number of the exchange
_GREETING_BYTES = _NAME.size + 16
_REQUEST = struct.Struct(f"!{_NAME.size}sI?d16s")  # name, rank, has a secret, seconds left, random value
_TAG_BYTES = 32
_ANSWER = struct.Struct(f"!BH{_TAG_BYTES}s")  # error code (0: the id follows), payload length, HMAC
_ADMITTED = 7  # the code of InProgress
_CANDIDATE_PORTS = 8  # tried after MASTER_PORT, which torch's store or torchrun itself may hold
_MAX_UNIDENTIFIED = 256  # connections that have sent no request yet
_REPLY_SECONDS = 2.0
_REPORT_SECONDS = 3.0  # how long rank 0 tries to report its failure to the other ranks
_Endpoint = tuple[int, Any]  # address family, socket address


@dataclass(frozen=True)
class Exchange:
    """One exchange of one launch, as one rank sees it."""

    job: str
    number: int  # counts the exchanges of the job
    rank: int
    ranks: int
    all_local: bool
    address: str | None  # None: a Unix socket of this machine
    port: int
    deadline: float  # of time.monotonic()
    secret: bytes = field(repr=False)

    @property
    def name(self) -> bytes:
        """The public identifier of this exchange, which must be equal on all ranks."""
        return _NAME.pack(_MAGIC, hashlib.sha256(os.fsencode(self.job)).digest()[:16], self.ranks, self.number)

    def tag(self, purpose: bytes, message: bytes) -> bytes:
        """Return the HMAC of a message."""
        return hmac.digest(self.secret, purpose + b"\0" + message, "sha256")

    def masked(self, transcript: bytes, data: bytes) -> bytes:
        """Return `data` under a key stream of one connection; masking twice restores it."""
        stream = hashlib.shake_256(self.tag(b"mask", transcript)).digest(len(data))
        return bytes(a ^ b for a, b in zip(data, stream, strict=True))

    def difference(self, name: bytes) -> str:
        """Describe how another process's exchange differs from this one, for a timeout's message."""
        _, job, ranks, number = _NAME.unpack(name)
        if job != _NAME.unpack(self.name)[1]:
            return "; a process of another job uses this address: give all ranks of one job the same THESEUS_JOB_ID"
        if ranks != self.ranks:
            return f"; a process at this address expects {ranks} ranks, and this one {self.ranks}"
        return f"; a process at this address is making its communicator number {number}, and this one {self.number}"


def _endpoints(exchange: Exchange) -> list[list[_Endpoint]]:
    """Return where rank 0 may listen, by port. Waits for MASTER_ADDR to resolve: names of new pods take seconds."""
    if exchange.address is None:
        # Abstract: no file, so nothing is left behind.
        return [[(socket.AF_UNIX, f"\0theseus-{os.getuid()}-{hashlib.sha256(exchange.name).hexdigest()[:32]}")]]
    while True:
        try:
            found = socket.getaddrinfo(exchange.address, None, type=socket.SOCK_STREAM)
            break
        except (OSError, ValueError) as error:
            if isinstance(error, ValueError) or time.monotonic() >= exchange.deadline:
                raise InvalidArgument(f"MASTER_ADDR={exchange.address!r} cannot be resolved: {error}") from None
            time.sleep(0.25)
    offsets = range(1, _CANDIDATE_PORTS + 1)
    ports = [exchange.port + (offset if exchange.port + offset < 65536 else -offset) for offset in offsets]
    return [[(family, (where[0], port, *where[2:])) for family, _, _, _, where in found] for port in ports]


def _restart_seconds() -> float:
    return settings.seconds("THESEUS_HEARTBEAT_TIMEOUT")


def _is_foreign_user(connection: socket.socket) -> bool:
    """Checks the peer's user, because abstract sockets have no permissions and every user can list them."""
    if connection.family != socket.AF_UNIX:
        return False
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII"))
    return bool(struct.unpack("iII", credentials)[1] != os.geteuid())


# --- The other ranks.


def ask(exchange: Exchange) -> bytes:
    """Return the id of rank 0, once all ranks have asked for it. Rank 0 may end meanwhile, and start again."""
    pause, note = 0.005, ""
    ended_at = math.inf
    while True:
        for endpoints in _endpoints(exchange):
            for family, address in endpoints:
                with contextlib.ExitStack() as stack:
                    try:
                        connection = stack.enter_context(socket.socket(family))
                        name, transcript = _request(exchange, connection, address)
                        if name != exchange.name:
                            note = exchange.difference(name)
                            continue
                        first = _read_answer(exchange, connection)
                    except OSError:  # no rank 0 yet, or it dropped the connection under load
                        continue
                    if (unique_id := _await_id(exchange, connection, transcript, first)) is not None:
                        return unique_id
                    ended_at = time.monotonic()
        if ended_at < math.inf and time.monotonic() >= min(exchange.deadline, ended_at + _restart_seconds()):
            raise RemoteError("rank 0 ended while it waited for the other ranks, and has not come back")
        if time.monotonic() >= exchange.deadline:
            where = f"at {exchange.address}, ports after {exchange.port}" if exchange.address else "on this machine"
            raise Timeout(f"rank 0 did not answer {where} (THESEUS_INIT_TIMEOUT){note or '; is it running?'}")
        time.sleep(pause)
        pause = min(pause * 1.5, 0.2)


def _request(exchange: Exchange, connection: socket.socket, address: Any) -> tuple[bytes, bytes]:
    """Send the request; return the listener's exchange name and the transcript. OSError: the listener is not rank 0."""
    connection.settimeout(_REPLY_SECONDS)
    connection.connect(address)
    greeting = _read(connection, _GREETING_BYTES, time.monotonic() + _REPLY_SECONDS)
    if not greeting.startswith(_MAGIC) or _is_foreign_user(connection):
        raise ConnectionError("another program listens there")
    left = max(0.0, exchange.deadline - time.monotonic())
    request = _REQUEST.pack(exchange.name, exchange.rank, bool(exchange.secret), left, os.urandom(16))
    connection.sendall(request + exchange.tag(b"request", greeting + request))
    return greeting[: _NAME.size], greeting + request


def _read_answer(exchange: Exchange, connection: socket.socket) -> tuple[int, bytes, bytes]:
    deadline = max(exchange.deadline, time.monotonic()) + _REPLY_SECONDS
    code, length, tag = _ANSWER.unpack(_read(connection, _ANSWER.size, deadline))
    return code, tag, _read(connection, length, deadline)


def _await_id(
    exchange: Exchange, connection: socket.socket, transcript: bytes, first: tuple[int, bytes, bytes]
) -> bytes | None:
    """Returns None if rank 0 has ended."""
    try:
        code, tag, payload = _read_answer(exchange, connection) if first[0] == _ADMITTED else first
    except TimeoutError:
        raise Timeout("rank 0 stopped answering while it waited for the other ranks (THESEUS_INIT_TIMEOUT)") from None
    except OSError:
        return None
    if code != 0:
        raise from_code(code, payload.decode(errors="replace"))
    if not hmac.compare_digest(tag, exchange.tag(b"answer", transcript + payload)):
        raise InvalidUsage("the process that answers for rank 0 does not have this rank's THESEUS_JOIN_SECRET")
    return exchange.masked(transcript, payload)


def _read(connection: socket.socket, size: int, deadline: float) -> bytes:
    data = b""
    while len(data) < size:
        connection.settimeout(min(max(deadline - time.monotonic(), 1e-3), 1e9))
        more = connection.recv(size - len(data))
        if not more:
            raise ConnectionError("the other side closed the connection")
        data += more
    return data


# --- Rank 0.


def serve(exchange: Exchange, create: Callable[[], bytes]) -> bytes:
    """Create the id, send it to all other ranks, and return it. Errors are also sent to the connected ranks."""
    with contextlib.closing(_Server(exchange)) as server:
        server.listen()
        try:
            unique_id = create()
        except TheseusError as error:
            with contextlib.suppress(TheseusError):
                server.gather(time.monotonic() + _REPORT_SECONDS)
            server.fail(RemoteError(f"rank 0 could not start: {error.message}"))
            raise
        try:
            server.gather(exchange.deadline)
        except TheseusError as error:
            server.fail(error)
            raise
        server.answer(unique_id)
    return unique_id


class _Server:
    """Serves all connections concurrently, so that an idle one does not delay the others."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._selector = selectors.DefaultSelector()
        self._unidentified: dict[socket.socket, bytes] = {}  # greeting and the request so far; oldest first
        self._ranks: dict[int, tuple[socket.socket, bytes]] = {}  # connection and transcript
        self._vacated: set[int] = set()
        self._changed_at = 0.0  # when a rank last came or went
        self._deadline = exchange.deadline
        self._note = ""  # a possible reason why ranks are missing

    def listen(self) -> None:
        exchange, reasons = self._exchange, []
        for endpoints in _endpoints(exchange):
            for family, address in endpoints:
                try:
                    self._bind(family, address)
                except OSError as error:
                    if error.errno == errno.EADDRINUSE:
                        self._check_for_second_rank_0(family, address)
                    reasons.append(f"{address[1]}: {error.strerror}" if exchange.address else str(error))
                    continue
                self._bind_rails(address)
                return
        if exchange.address is None:
            raise SystemError_(f"another process already serves the rendezvous of this launch: {reasons[0]}")
        raise SystemError_(
            f"rank 0 cannot listen at MASTER_ADDR={exchange.address} on any port after {exchange.port} "
            f"({'; '.join(reasons)})"
        )

    def _bind(self, family: int, address: Any) -> None:
        listener = socket.create_server(address, family=family, backlog=max(self._exchange.ranks, 128))
        listener.setblocking(False)
        self._selector.register(listener, selectors.EVENT_READ, self._accept)

    def _bind_rails(self, bound: Any) -> None:
        """Many hosts resolve their own name to 127.0.1.1, while other hosts get the address of a NIC."""
        name = self._exchange.address
        if name is None or self._exchange.all_local or name == bound[0] or name.startswith("localhost"):
            return
        if ipaddress.ip_address(bound[0]).is_loopback:
            with contextlib.suppress(TheseusError):  # bad settings are reported when the communicator is made
                for address in {each for _, addresses in _core.local_rails() for each in addresses}:
                    with contextlib.suppress(OSError):
                        family, *_, where = socket.getaddrinfo(address.rpartition(":")[0].strip("[]"), bound[1])[0]
                        self._bind(family, where)

    def _check_for_second_rank_0(self, family: int, address: Any) -> None:
        """Two jobs with the same name on neighbouring ports would get each other's ranks."""
        with contextlib.suppress(OSError), socket.socket(family) as connection:
            if _request(self._exchange, connection, address)[0] == self._exchange.name:
                raise _joined_twice(0)

    def gather(self, deadline: float) -> None:
        """Wait for all ranks, until `deadline` or the earliest of theirs."""
        self._deadline = min(self._deadline, deadline)
        while len(self._ranks) + 1 < self._exchange.ranks:
            left = self._deadline - time.monotonic()
            if have_all_come := len(self._ranks) + len(self._vacated) + 1 == self._exchange.ranks:
                left = min(left, self._changed_at + _restart_seconds() - time.monotonic())
            if left <= 0 and have_all_come:
                raise RemoteError(
                    f"rank {min(self._vacated)} ended, or gave up, while it waited for the other ranks, "
                    "and has not come back"
                )
            if left <= 0:
                missing = [rank for rank in range(1, self._exchange.ranks) if rank not in self._ranks]
                named = f"{missing[:16]}" + (f" and {len(missing) - 16} more" if len(missing) > 16 else "")
                raise Timeout(
                    f"ranks {named} did not ask rank 0 for the unique id in time (THESEUS_INIT_TIMEOUT){self._note}"
                )
            for key, _ in self._selector.select(min(left, 60.0)):
                key.data(key.fileobj)

    def _accept(self, listener: socket.socket) -> None:
        try:
            connection, _ = listener.accept()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise SystemError_(f"rank 0 cannot accept all ranks: {error.strerror}; see 'ulimit -n'") from None
            return
        if len(self._unidentified) >= _MAX_UNIDENTIFIED:
            self._drop(next(iter(self._unidentified)))
        connection.setblocking(False)
        self._selector.register(connection, selectors.EVENT_READ, self._receive)
        greeting = self._unidentified[connection] = self._exchange.name + os.urandom(16)
        if _is_foreign_user(connection) or not _send(connection, greeting):
            self._drop(connection)

    def _receive(self, connection: socket.socket) -> None:
        if connection not in self._unidentified:  # dropped earlier in this round of events
            return
        complete = _GREETING_BYTES + _REQUEST.size + _TAG_BYTES
        try:
            more = connection.recv(complete - len(self._unidentified[connection]))
        except OSError:
            more = b""
        said = self._unidentified[connection] = self._unidentified[connection] + more
        if not more or (len(said) == complete and not self._admit(connection, said[:-_TAG_BYTES], said[-_TAG_BYTES:])):
            self._drop(connection)

    def _admit(self, connection: socket.socket, transcript: bytes, tag: bytes) -> bool:
        """A refusal does not end the exchange: a process without the secret must not be able to fail a start."""
        exchange = self._exchange
        name, rank, has_secret, left, _ = _REQUEST.unpack(transcript[_GREETING_BYTES:])
        if name != exchange.name or rank >= exchange.ranks or not left >= 0:
            if name.startswith(_MAGIC) and name != exchange.name and not self._note:
                self._note = exchange.difference(name)
            return False
        if not hmac.compare_digest(tag, exchange.tag(b"request", transcript)):
            refusal = _secret_mismatch(rank, has_secret, bool(exchange.secret))
            self._note = f"; {refusal.message}"
            _send_error(connection, refusal)
            return False
        if rank == 0 or rank in self._ranks:
            _send_error(connection, _joined_twice(rank))
            raise _joined_twice(rank)
        _send(connection, _ANSWER.pack(_ADMITTED, 0, b""))
        del self._unidentified[connection]
        self._ranks[rank] = connection, transcript
        self._deadline = min(self._deadline, time.monotonic() + left)
        self._selector.modify(connection, selectors.EVENT_READ, lambda _: self._vacate(rank))
        self._vacated.discard(rank)
        self._changed_at = time.monotonic()
        return True

    def _vacate(self, rank: int) -> None:
        """A new process may take the rank's seat. A running one keeps it, as the second may be another job's."""
        connection, _ = self._ranks.pop(rank)
        self._selector.unregister(connection)
        connection.close()
        self._vacated.add(rank)
        self._changed_at = time.monotonic()

    def _drop(self, connection: socket.socket) -> None:
        del self._unidentified[connection]
        self._selector.unregister(connection)
        connection.close()

    def answer(self, unique_id: bytes) -> None:
        for connection, transcript in self._ranks.values():
            payload = self._exchange.masked(transcript, unique_id)
            tag = self._exchange.tag(b"answer", transcript + payload)
            _send(connection, _ANSWER.pack(0, len(payload), tag) + payload)

    def fail(self, error: TheseusError) -> None:
        for connection, _ in self._ranks.values():
            _send_error(connection, error)

    def close(self) -> None:
        for key in list(self._selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket)
            key.fileobj.close()
        self._selector.close()


def _send(connection: socket.socket, data: bytes) -> bool:
    """Never blocks: everything sent on a connection fits into the smallest socket buffer."""
    try:
        connection.sendall(data, socket.MSG_NOSIGNAL)
    except OSError:
        return False
    return True


def _send_error(connection: socket.socket, error: TheseusError) -> None:
    text = error.message.encode(errors="replace")[:2048]
    _send(connection, _ANSWER.pack(error.code, len(text), b"") + text)


def _joined_twice(rank: int) -> InvalidUsage:
    return InvalidUsage(
        f"two processes are rank {rank}: each rank needs its own number, and each job its own MASTER_PORT or "
        "THESEUS_JOB_ID"
    )


def _secret_mismatch(rank: int, rank_has_one: bool, rank_0_has_one: bool) -> InvalidUsage:
    if rank_has_one == rank_0_has_one:
        why = "its THESEUS_JOIN_SECRET differs from that of rank 0"
    elif rank_has_one:
        why = "it has THESEUS_JOIN_SECRET set, but rank 0 has not"
    else:
        why = "it has no THESEUS_JOIN_SECRET, but rank 0 requires it"
    return InvalidUsage(f"rank {rank} was refused: {why}; give all ranks of a job the same value")
