"""Disturbs the job on one virtual host for a while: disturb.py KIND SECONDS FILE.

It writes to the file when the disturbance began, in Unix time, or exits with 3 if it finds no target.
It acts only on processes of that host, and only on Theseus's own parts or in ways that NCCL survives.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

NO_TARGET = 3
_SEARCH_SECONDS = 5.0
_LISTENER = re.compile(r"(\S+):(\d+)\s+\S+\s+users:\(\(\S+?pid=(\d+),fd=(\d+)")
_CONNECTION = re.compile(r":(\d+)\s+([\d.]+):(\d+)\s+users:\(\(\S+?pid=(\d+),fd=(\d+)")


def _found[T](search: Callable[[], list[T]]) -> list[T]:
    deadline = time.monotonic() + _SEARCH_SECONDS
    while not (targets := search()):
        if time.monotonic() > deadline:
            sys.exit(NO_TARGET)
        time.sleep(0.2)
    return targets


def _processes(file: str, text: bytes) -> list[int]:
    """Those of this host with `text` in that file of /proc."""
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (folder / "ns/net").samefile("/proc/self/ns/net") and text in (folder / file).read_bytes():
                found.append(int(folder.name))
    return found


def _agents() -> list[int]:
    return _processes("cmdline", b"theseus_py.agent")


def _ranks() -> list[int]:
    return sorted(
        set(_processes("maps", b"libfake_cudart")) & set(_processes("environ", b"\0LOCAL_RANK=")) - set(_agents())
    )


def _in_epoll(pid: int) -> set[str]:
    found: set[str] = set()
    for file in Path(f"/proc/{pid}/fd").glob("*"):
        with contextlib.suppress(OSError):
            if "eventpoll" in file.readlink().name:
                found.update(re.findall(r"tfd:\s+(\d+)", Path(f"/proc/{pid}/fdinfo/{file.name}").read_text()))
    return found


def _own_listeners() -> list[tuple[str, int]]:
    """NCCL does not use epoll, and gloo listens only on the management network."""
    management = re.findall(r"inet ([\d.]+)", subprocess.check_output(["ip", "address", "show", "mgmt0"], text=True))
    polled, agents = {pid: _in_epoll(pid) for pid in _ranks()}, _agents()
    return [
        (address, int(port))
        for address, port, pid, descriptor in _LISTENER.findall(subprocess.check_output(["ss", "-Hltnp"], text=True))
        if int(pid) in agents or (address not in management and descriptor in polled.get(int(pid), ()))
    ]


def _control_connections() -> list[tuple[str, str, str]]:
    """The own port, and the peer's address and port, of those that our listeners have accepted.

    The net plugin's data comes to the same listeners, but is not in epoll. NCCL would not survive its loss.
    """
    ports, agents = {port for _, port in _own_listeners()}, _agents()
    connections = _CONNECTION.findall(subprocess.check_output(["ss", "-Htnp"], text=True))
    polled = {pid: _in_epoll(pid) for pid in _ranks()}
    return [
        (own, address, port)
        for own, address, port, pid, descriptor in connections
        if int(own) in ports and (int(pid) in agents or descriptor in polled.get(int(pid), ()))
    ]


def _signal(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def _hold(seconds: float) -> None:
    """Called once the disturbance is in effect."""
    with contextlib.suppress(FileExistsError), Path(sys.argv[3]).open("x") as file:
        file.write(str(time.time()))
    time.sleep(seconds)


def _repeat(seconds: float, action: Callable[[], object]) -> None:
    for _ in range(max(1, round(seconds))):
        action()
        _hold(1)


def _kill_agents(seconds: float) -> None:
    _found(_agents)
    _repeat(seconds, lambda: _signal(_agents(), signal.SIGKILL))


def _pause(search: Callable[[], list[int]], seconds: float) -> None:
    _signal(pids := _found(search), signal.SIGSTOP)
    _hold(seconds)
    _signal(pids, signal.SIGCONT)


def _filter(match: str, seconds: float) -> None:
    table = f"inet disturb{os.getpid()}"
    rules = f"table {table} {{\nchain input {{\ntype filter hook input priority 0\n{match}\n}}\n}}\n"
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
    try:
        _hold(seconds)
    finally:
        subprocess.run(["nft", f"delete table {table}"], check=True)


def _cut_control(verdict: str, seconds: float) -> None:
    ports = ", ".join({str(port) for _, port in _found(_own_listeners)})
    matches = [f"tcp dport {{ {ports} }} tcp flags & (syn | ack) == syn"]
    matches += [
        f"tcp dport {own} ip saddr {address} tcp sport {port}" for own, address, port in _found(_control_connections)
    ]
    _filter("\n".join(f'iifname != "lo" {match} {verdict}' for match in matches), seconds)


def _reset_control(seconds: float) -> None:
    def reset() -> list[bytes]:
        which = " or ".join(
            f"( sport = :{own} and dst {address}:{port} )" for own, address, port in _control_connections()
        )
        return subprocess.check_output(["ss", "-HKt", which]).splitlines() if which else []

    _found(reset)
    _repeat(seconds, reset)


def _send_noise(seconds: float) -> None:
    with contextlib.ExitStack() as stack:
        for address, port in _found(_own_listeners):
            with contextlib.suppress(OSError):
                stack.enter_context(socket.create_connection((address, port), 1)).sendall(secrets.token_bytes(4096))
        _hold(seconds)


def _state_folders() -> list[Path]:
    """As the ranks see them. Each must be a small file system of its own."""
    found = []
    for process in (Path("/proc", str(pid)) for pid in _ranks()):
        # A rank that has just ended has no files, or no variables.
        with contextlib.suppress(OSError, KeyError):
            variables = dict(each.partition("=")[::2] for each in (process / "environ").read_text().split("\0"))
            folder = process / "root" / variables["THESEUS_STATE_DIR"].lstrip("/")
            assert shutil.disk_usage(folder).total <= 64 << 20, f"{folder} is no small file system"
            found.append(folder)
    return found


def _state_folder() -> Path:
    return _found(_state_folders)[0]


def _fill_disk(seconds: float) -> None:
    filler = _state_folder() / f"filler{os.getpid()}"
    with contextlib.suppress(OSError):
        filler.write_bytes(bytes(64 << 20))
    _hold(seconds)
    with contextlib.suppress(OSError):  # the job may have ended
        filler.unlink()


def _empty_disk(_seconds: float) -> None:
    shutil.rmtree(_state_folder(), ignore_errors=True)
    _hold(0)


def _truncate_files(_seconds: float) -> None:
    folder = _state_folder()
    for file in _found(lambda: [Path(place, name) for place, _, names in os.walk(folder) for name in names]):
        with contextlib.suppress(OSError):
            os.truncate(file, 0)
    _hold(0)


KINDS: dict[str, Callable[[float], None]] = {
    "agent killed": _kill_agents,
    "agent stopped": partial(_pause, _agents),
    "rank stopped": partial(_pause, lambda: _ranks()[-1:]),
    "control dropped": partial(_cut_control, "drop"),
    "control rejected": partial(_cut_control, "reject with tcp reset"),
    "control reset": _reset_control,
    "noise on listeners": _send_noise,
    "management network down": partial(_filter, 'iifname "mgmt0" drop'),
    "disk full": _fill_disk,
    "files deleted": _empty_disk,
    "files truncated": _truncate_files,
}


def command_of(kind: str, seconds: float, file: Path = Path(os.devnull)) -> list[str]:
    """Returns what a testbed starts on the host. SIGINT ends a cut early."""
    return [sys.executable, __file__, kind, str(seconds), str(file)]


if __name__ == "__main__":
    if "mgmt0" not in dict(socket.if_nameindex()).values():
        sys.exit("this runs only on a host of the virtual testbed")
    signal.signal(signal.SIGINT, lambda *_: sys.exit(0))
    KINDS[sys.argv[1]](float(sys.argv[2]))
