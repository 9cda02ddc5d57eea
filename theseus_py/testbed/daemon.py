"""The testbed's daemon: it holds the namespaces, starts processes in them, and caps NICs.

Its descriptors keep the network namespaces alive. The processes that it starts live in a PID namespace whose init exits
with the daemon, and the kernel then kills them all. Even kill -9 therefore leaves nothing behind, and two testbeds
share no names except those that users give them. The daemon has one thread, because a multi-threaded process can
neither enter user namespaces nor fork safely.
"""

from __future__ import annotations

import json
import os
import pwd
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from theseus_common.pidfd import open_process
from theseus_py.testbed import kernel, wire
from theseus_py.testbed.errors import TestbedError
from theseus_py.testbed.shape import Shape

if TYPE_CHECKING:
    from theseus_py.testbed.network import Network

_TERMINATE_SECONDS = 2.0


@dataclass
class _Client:
    connection: socket.socket
    processes: dict[int, subprocess.Popen[bytes]] = field(default_factory=dict)


def main() -> None:
    """Entry point: `daemon DESCRIPTOR OPTIONS`. Builds the testbed, reports over the descriptor, then serves."""
    owner = socket.socket(fileno=int(sys.argv[1]))
    owner.set_inheritable(False)
    options: dict[str, Any] = json.loads(sys.argv[2])
    name: str | None = options.pop("name")
    try:
        daemon = TestbedDaemon(Shape(**options), name)
    except (TestbedError, OSError) as error:
        wire.send(owner, {"error": str(error)})
        sys.exit(1)
    wire.send(owner, {"ready": os.getpid()})
    if name is None:
        daemon.add(owner)
        daemon.owner = owner
    else:
        owner.close()
        _detach_from_terminal()
    daemon.serve()


def _detach_from_terminal() -> None:
    nowhere = os.open(os.devnull, os.O_RDWR)
    for standard in (0, 1, 2):
        os.dup2(nowhere, standard)
    os.close(nowhere)
    os.chdir("/")


def enter_namespaces() -> int:
    """Enters namespaces of this process's own, and returns a descriptor of the network's. Raises TestbedError."""
    try:
        if not _may_make_namespaces():
            kernel.become_root_of_own()
        kernel.enter_own_mounts()
        fabric = kernel.enter_own_network()
        kernel.children_get_own_pids()
    except OSError as error:
        raise TestbedError(
            f"{error.strerror or error}: run as root, or let users make namespaces "
            "(sysctl user.max_user_namespaces, kernel.unprivileged_userns_clone; a container's seccomp profile)"
        ) from error
    return fabric


def _may_make_namespaces() -> bool:
    """Root without CAP_SYS_ADMIN and CAP_NET_ADMIN, as in a plain container, counts as an unprivileged user."""
    with open("/proc/self/status") as status:
        effective = next(int(line.split()[1], 16) for line in status if line.startswith("CapEff:"))
    needed = (1 << 21) | (1 << 12)
    return effective & needed == needed


class TestbedDaemon:
    """Holds one testbed and serves its clients. With a `name` it listens; without one it exits with its owner."""

    def __init__(self, shape: Shape, name: str | None) -> None:
        self._user = os.getuid()
        self._may_change_user = self._user == 0 and _may_make_namespaces()
        self._listener = None if name is None else _listen(name)
        self.owner: socket.socket | None = None
        self._fabric = enter_namespaces()
        self._init_pipe = _start_init()
        self._network = _build(shape, self._fabric)
        # Programs expect their host's name to resolve, so without these lines the hosts keep the machine's.
        lines = (f"{shape.management_address(host)} {shape.host_name(host)}\n" for host in range(shape.hosts))
        self._has_names = kernel.add_to_hosts_file("".join(lines))
        self._selector = selectors.DefaultSelector()
        self._jobs = 0
        if self._listener is not None:
            self._selector.register(self._listener, selectors.EVENT_READ)

    def add(self, connection: socket.socket) -> None:
        """Serves a connection from now on."""
        self._selector.register(connection, selectors.EVENT_READ, _Client(connection))

    def serve(self) -> None:
        """Serves until a client sends "down" or the owner disconnects. Does not return."""
        signal.signal(signal.SIGTERM, lambda number, frame: self._end())
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        while True:
            for key, _ in self._selector.select():
                if key.fileobj is self._listener:
                    self._accept()
                elif isinstance(key.data, _Client):
                    self._read_request(key.data)
                else:
                    self._reap(key.fd, *key.data)

    def _accept(self) -> None:
        assert self._listener is not None
        connection = wire.accept(self._listener, self._user)
        if connection is not None:
            self.add(connection)

    def _read_request(self, client: _Client) -> None:
        received = wire.receive(client.connection)
        if received is None:
            self._disconnect(client)
            return
        message, descriptors = received
        try:
            answer = self._handle(client, message, descriptors)
        except (ValueError, TestbedError) as error:
            answer = {"error": str(error), "kind": type(error).__name__}
        except Exception as error:
            answer = {"error": f"{type(error).__name__}: {error}", "kind": "TestbedError"}
        finally:
            for descriptor in descriptors:
                os.close(descriptor)
        _send(client, {**answer, "answer": True})
        if message["do"] == "down":
            self._end()

    def _handle(self, client: _Client, message: wire.Message, descriptors: Sequence[int]) -> wire.Message:
        what = message["do"]
        network = self._network
        if what == "start":
            return self._start(client, message, descriptors)
        if what == "signal":
            self._signal(client, message)
        elif what == "cap":
            network.cap(message["host"], message["nic"], message["fraction"], message["direction"])
        elif what == "link":
            network.set_link(message["host"], message["nic"], message["up"])
        elif what == "port":
            network.set_port(message["host"], message["nic"], message["switch"], message["mtu"])
        elif what == "traffic":
            return {"traffic": [[[nic.sent, nic.received] for nic in host] for host in network.traffic()]}
        elif what == "job":
            self._jobs += 1
            return {"job": self._jobs}
        elif what == "status":
            shape = network.shape
            processes = sum(len(other.processes) for other in self._clients())
            return {"shape": vars(shape), "caps": network.caps(), "processes": processes, "pid": os.getpid()}
        elif what != "down":
            raise ValueError(f"unknown request '{what}'")
        return {}

    def _start(self, client: _Client, message: wire.Message, descriptors: Sequence[int]) -> wire.Message:
        """The descriptors are standard output and error, one for each variable, and perhaps standard input."""
        host = message["host"]
        self._network.shape.check(host, 0)
        namespace = self._network.hosts[host]
        named = 2 + len(message["variables"])
        passed = dict(zip(message["variables"], descriptors[2:named], strict=True))
        environment = {**message["environment"], **{name: str(number) for name, number in passed.items()}}
        account = self._account(message.get("user"))
        if account is not None:
            environment.update(HOME=account.pw_dir, USER=account.pw_name, LOGNAME=account.pw_name)

        def settle() -> None:
            kernel.enter(namespace)
            kernel.enter_own_mounts()
            kernel.show_own_proc_and_sys()
            if self._has_names:
                kernel.take_host_name(self._network.shape.host_name(host))
            if account is not None:  # last, as the steps above need root
                os.initgroups(account.pw_name, account.pw_gid)
                os.setgid(account.pw_gid)
                os.setuid(account.pw_uid)

        try:
            process = subprocess.Popen(
                message["command"],
                env=environment,
                cwd=message["folder"],
                stdin=descriptors[named] if len(descriptors) > named else subprocess.DEVNULL,
                stdout=descriptors[0],
                stderr=descriptors[1],
                pass_fds=tuple(passed.values()),
                start_new_session=True,
                preexec_fn=settle,
            )
        except (OSError, subprocess.SubprocessError) as error:
            raise TestbedError(f"cannot start {message['command'][0]}: {error}") from error
        client.processes[process.pid] = process
        self._selector.register(open_process(process.pid), selectors.EVENT_READ, (client, process))
        return {"pid": process.pid}

    def _account(self, user: str | None) -> pwd.struct_passwd | None:
        if user is None:
            return None
        if not self._may_change_user:
            raise TestbedError(f"cannot run as {user}: this testbed is in a user namespace; make it as root")
        try:
            return pwd.getpwnam(user)
        except KeyError:
            raise TestbedError(f"there is no user named '{user}'") from None

    def _signal(self, client: _Client, message: wire.Message) -> None:
        """Signals a process, and what it started in its session, as a terminal would."""
        process = client.processes.get(message["pid"])
        if process is not None:
            _signal_group(process, message["signal"])

    def _reap(self, descriptor: int, client: _Client, process: subprocess.Popen[bytes]) -> None:
        self._selector.unregister(descriptor)
        os.close(descriptor)
        code = process.wait()
        client.processes.pop(process.pid, None)
        _send(client, {"exit": process.pid, "code": code})

    def _disconnect(self, client: _Client) -> None:
        """Stops the processes of a client that has disconnected."""
        self._selector.unregister(client.connection)
        processes = list(client.processes.values())
        _end_processes(processes)
        for process in processes:  # it may still be listening
            _send(client, {"exit": process.pid, "code": process.returncode})
        if client.connection is self.owner:
            self._end()
        client.connection.close()  # last, because the client may wait for it

    def _clients(self) -> list[_Client]:
        return [key.data for key in self._selector.get_map().values() if isinstance(key.data, _Client)]

    def _end(self) -> None:
        """Terminates the processes gracefully. The end of the PID namespace kills the rest."""
        _end_processes([process for client in self._clients() for process in client.processes.values()])
        os._exit(0)


def _build(shape: Shape, fabric: int) -> Network:
    try:
        from theseus_py.testbed.network import Network
    except ImportError as error:
        raise TestbedError(f"{error.name} is not installed: pip install 'theseus-ccl[testbed]'") from error
    return Network(shape, fabric)


def _listen(name: str) -> socket.socket:
    try:
        return wire.listen(name)
    except OSError as error:
        raise TestbedError(f"a testbed named '{name}' is up already: take it down, or give another name") from error


def _start_init() -> int:
    """Starts the PID namespace's init, which exits when the returned descriptor is closed.

    It ignores SIGCHLD, so the kernel reaps the orphans that it inherits.
    """
    reading, writing = os.pipe()
    if os.fork() == 0:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        os.dup2(reading, 0)
        os.closerange(1, 1024)
        with suppress(OSError):
            os.read(0, 1)
        os._exit(0)
    os.close(reading)
    return writing


def _send(client: _Client, message: wire.Message) -> None:
    with suppress(OSError):  # its end of file is read next
        wire.send(client.connection, message)


def _signal_group(process: subprocess.Popen[bytes], number: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, number)


def _end_processes(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    """Stops processes and their sessions. Reaps them last, so that their ids cannot be reused before."""
    for process in processes:
        _signal_group(process, signal.SIGTERM)
    deadline = time.monotonic() + _TERMINATE_SECONDS
    while time.monotonic() < deadline and not all(_has_ended(process) for process in processes):
        time.sleep(0.01)
    for process in processes:
        _signal_group(process, signal.SIGKILL)
        process.wait()


def _has_ended(process: subprocess.Popen[bytes]) -> bool:
    if process.returncode is not None:
        return True
    return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
