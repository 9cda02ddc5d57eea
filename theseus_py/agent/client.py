"""The client that commands use to find this host's agents, query them and append records."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import secrets
import socket
import struct
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from theseus_py import _core
from theseus_py.agent.ipc.absence import find_absences
from theseus_py.agent.ipc.wire import (
    LONGEST_ANSWER,
    VERSION,
    BadFrame,
    Frame,
    FrameReader,
    Kind,
    Packer,
    Role,
    Unpacker,
    encode_frame,
    listening_names,
    peer_is_same_user,
    socket_name,
)
from theseus_py.errors import InvalidUsage, RemoteError, Timeout, from_code

if TYPE_CHECKING:
    from resccl import Plan

__all__ = ["AgentConnection", "connect", "find", "plan_record"]

_ANSWER_SECONDS = 15.0
_RESULT_SECONDS = 45.0  # an append may wait for the job's start and for a plan's verification
_HELLO_SECONDS = 5.0
_QUICK_HELLO_SECONDS = 0.5
WHERE_AGENTS_RUN = (
    "Run this on a host of the job; on a testbed, that is through `theseus testbed exec`. A PyTorch job on gloo has "
    "agents only under `theseus run --replace-gloo`."
)


class AgentConnection:
    """One connection, used by one thread. Close it, or use it in a `with` statement."""

    def __init__(
        self,
        name: str,
        job: str = "",
        host: str = "",
        *,
        role: Role = Role.COMMAND,
        flow_page: int | None = None,
        hello_seconds: float = _HELLO_SECONDS,
    ) -> None:
        """Connects to an agent's abstract socket and sends HELLO. Empty names accept any agent.

        Raises RemoteError if no agent answers there, or if it belongs to another user or job.
        """
        self._socket = socket.socket(socket.AF_UNIX)
        self._reader = FrameReader(LONGEST_ANSWER)
        self._tickets = itertools.count(1)
        self._arrived: list[Frame] = []
        self.log: int | None = None
        try:
            # With settimeout(), a Unix socket would not wait at all for room in a busy agent's backlog.
            limit = struct.pack("ll", *divmod(round(hello_seconds * 1e6), 1_000_000))
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
            self._socket.connect(name)
            if not peer_is_same_user(self._socket):
                raise RemoteError("the agent is another user's")
            hello = Packer().u32(VERSION).u32(os.getpid()).u32(role).u64(secrets.randbits(64)).text(job).text(host)
            self._send(Kind.HELLO, hello.take(), flow_page)
            self.refresh(hello_seconds)
        except (BlockingIOError, Timeout) as error:
            self.close()
            raise RemoteError(f"the agent at {name[1:]} does not answer; resume it if it is stopped") from error
        except OSError as error:
            self.close()
            raise RemoteError(f"no agent listens at {name[1:]}: {error.strerror}") from error
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> AgentConnection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()
        self._reader.close()
        for frame in self._arrived:
            if frame.descriptor is not None:
                os.close(frame.descriptor)
        self._arrived.clear()
        if self.log is not None:
            os.close(self.log)
            self.log = None

    def refresh(self, seconds: float) -> None:
        """Waits for the next WELCOME, which the agent sends when the log or its address changes. Raises Timeout."""
        self._welcome(self._wait(lambda frame: frame.kind == Kind.WELCOME, seconds))

    def _welcome(self, frame: Frame) -> None:
        reader = Unpacker(frame.payload)
        if reader.u32() != VERSION:
            raise RemoteError("the agent speaks another version; end the job, or use its version of this command")
        self.log_id, self.address = reader.u64(), reader.text()
        self.job, self.host, self.bodies = reader.text(), reader.text(), Path(reader.text())
        if frame.descriptor is not None:
            if self.log is not None:
                os.close(self.log)
            self.log, frame.descriptor = frame.descriptor, None

    def status(self) -> dict[str, Any]:
        """Returns the agent's status (see agent/status.py)."""
        answer: dict[str, Any] = json.loads(self.query("status"))
        return answer

    def query(self, subject: str) -> bytes:
        """Returns the agent's answer on a subject, as JSON."""
        ticket = next(self._tickets)
        self._send(Kind.QUERY, Packer().u64(ticket).text(subject).take())
        reader = Unpacker(self._wait(_answers(Kind.ANSWER, ticket), _ANSWER_SECONDS).payload)
        reader.u64()
        return reader.raw()

    def append(self, fields: dict[str, Any], body: bytes | None = None) -> None:
        """Appends a record to the job log. Raises the reason for a rejection, or Timeout without a quorum."""
        self.wait_for(self.post(fields, body))

    def post(self, fields: dict[str, Any], body: bytes | None = None) -> int:
        """Begins to append a record, and returns the ticket to wait for."""
        record = _core.encode_record(fields)
        ticket = next(self._tickets)
        with contextlib.ExitStack() as stack:
            descriptor = None
            if body is not None:
                file = stack.enter_context(_unnamed_file())
                file.write(body)
                file.flush()
                descriptor = file.fileno()
            self._send(Kind.APPEND, Packer().u64(ticket).text(record).take(), descriptor)
        return ticket

    def wait_for(self, ticket: int) -> None:
        """Waits until a posted record is appended. Raises the reason if it is rejected."""
        reader = Unpacker(self._wait(_answers(Kind.RESULT, ticket), _RESULT_SECONDS).payload)
        reader.u64()
        code, sentence = reader.u32(), reader.text()
        if code != 0:
            raise from_code(code, sentence)

    def set_members(self, secret: bytes, hosts: Sequence[tuple[str, str]]) -> None:
        """Sends the job's member list, as ranks do."""
        packer = Packer().text(secret).u32(len(hosts))
        for host, address in hosts:
            packer.text(host).text(address)
        self._send(Kind.MEMBERS, packer.take())

    def _send(self, kind: Kind, payload: bytes, descriptor: int | None = None) -> None:
        self._socket.settimeout(_ANSWER_SECONDS)
        data = encode_frame(kind, payload, descriptor=descriptor is not None)
        try:
            if descriptor is not None:
                sent = socket.send_fds(self._socket, [data], [descriptor], socket.MSG_NOSIGNAL)
                data = data[sent:]
            self._socket.sendall(data)
        except TimeoutError:
            raise Timeout("the agent does not read its socket") from None
        except OSError as error:
            raise RemoteError(f"the agent is gone: {error.strerror}") from error

    def _wait(self, wanted: Any, seconds: float) -> Frame:
        deadline = time.monotonic() + seconds
        while True:
            for index, frame in enumerate(self._arrived):
                if wanted(frame):
                    return self._arrived.pop(index)
            left = deadline - time.monotonic()
            if left <= 0:
                raise Timeout("the agent did not answer in time")
            self._socket.settimeout(left)
            try:
                frames = self._reader.receive(self._socket)
            except TimeoutError:
                continue
            except (OSError, BadFrame) as error:
                raise RemoteError(f"the agent is gone: {error}") from error
            if frames is None:
                raise RemoteError("the agent closed the connection: it is another job's, or it ended")
            self._arrived += frames


def plan_record(plan: Plan) -> tuple[dict[str, Any], bytes]:
    """Returns the fields of a schedule's record that follow from its plan, and the body to append it with."""
    body = plan.to_bytes()
    rooted = plan.collective in ("Broadcast", "Reduce", "Gather", "Scatter")
    fields = {"kind": "schedule", "collective": plan.collective, "root": plan.root if rooted else -1}
    return fields | {"plan_hash": _core.hash_plan(body), "plan_bytes": len(body)}, body


def _unnamed_file() -> IO[bytes]:
    try:
        return os.fdopen(os.memfd_create("theseus-plan", os.MFD_CLOEXEC), "wb")
    except (OSError, AttributeError):  # a sandbox refuses it, or Python was built for an older C library
        return tempfile.TemporaryFile()


def _answers(kind: Kind, ticket: int) -> Any:
    return lambda frame: frame.kind == kind and len(frame.payload) >= 8 and frame.payload[:8] == _ticket(ticket)


def _ticket(number: int) -> bytes:
    return number.to_bytes(8, "little")


def find() -> list[AgentConnection]:
    """Returns a connection to every agent of this user on this host, by job and host."""
    found = []
    for name in listening_names():
        with contextlib.suppress(RemoteError, Timeout):
            found.append(AgentConnection(name))
    return sorted(found, key=lambda each: (each.job, each.host))


def connect(job: str = "", host: str = "") -> AgentConnection:
    """Returns a connection to a job's agent; without a name, to the only job's.

    Raises InvalidUsage if no job or several jobs match; the message lists them.
    """
    if job and host:
        return AgentConnection(socket_name(job, host), job, host)
    # Virtual hosts share a machine, and a stopped agent must not delay the search for another one of the job.
    # Where /proc is hidden there is no list, but this host's agent has a known name.
    for name in (listening_names() or [socket_name(job, _core.host_identity())]) if job else []:
        with contextlib.suppress(RemoteError, Timeout):
            agent = AgentConnection(name, hello_seconds=_QUICK_HELLO_SECONDS)
            if agent.job == job:
                return agent
            agent.close()
    agents = find()
    fitting = [each for each in agents if job in ("", each.job) and host in ("", each.host)]
    # Any agent of a job will do, since all share one log.
    chosen = fitting[0] if fitting and len({each.job for each in fitting}) == 1 else None
    names = ", ".join(sorted({each.job for each in agents}))
    for each in agents:
        if each is not chosen:
            each.close()
    if chosen is not None:
        return chosen
    if not fitting:
        raise InvalidUsage(_why_no_agent(job, names))
    raise InvalidUsage(f"agents of several jobs run here: pass --job with one of {names}")


def _why_no_agent(job: str, other_jobs: str) -> str:
    for absence in find_absences():
        if job in ("", absence.job):
            return f"job '{absence.job}' has no agent on host {absence.host}: {absence.reason}"
    if not job and not os.access("/proc/net/unix", os.R_OK):
        return "without /proc, agents cannot be listed: pass --job with the job's THESEUS_JOB_ID"
    seen = f"; there are agents of: {other_jobs}" if other_jobs else f". {WHERE_AGENTS_RUN}"
    return f"no agent of job '{job}' runs here{seen}" if job else f"no agent runs here{seen}"
