"""The system calls that make namespaces and mounts."""

from __future__ import annotations

import ctypes
import os
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_MS_NOSUID, _MS_NODEV, _MS_NOEXEC, _MS_REC, _MS_PRIVATE = 0x2, 0x4, 0x8, 0x4000, 0x40000
_MS_BIND, _MNT_DETACH = 0x1000, 0x2

_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int, what: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")


@contextmanager
def _failing_as(what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise OSError(error.errno, f"{what}: {error.strerror}") from None


def become_root_of_own() -> None:
    """Enters a user namespace in which this user is root. Raises OSError where the kernel does not let users."""
    user, group = os.geteuid(), os.getegid()
    with _failing_as("a user namespace cannot be made"):
        os.unshare(os.CLONE_NEWUSER)
    with suppress(OSError):  # kernels before 3.19 have no such file, and do not ask for it
        Path("/proc/self/setgroups").write_text("deny")
    Path("/proc/self/uid_map").write_text(f"0 {user} 1")
    Path("/proc/self/gid_map").write_text(f"0 {group} 1")


def enter_own_mounts() -> None:
    """Enters a new private mount namespace."""
    with _failing_as("a mount namespace cannot be made"):
        os.unshare(os.CLONE_NEWNS)
    _check(_libc.mount(b"none", b"/", None, _MS_REC | _MS_PRIVATE, None), "mounts cannot be made private")


def enter_own_network() -> int:
    """Enters a new network namespace, and returns a descriptor that keeps it."""
    with _failing_as("a network namespace cannot be made"):
        os.unshare(os.CLONE_NEWNET)
    return os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def children_get_own_pids() -> None:
    """Puts future children in a new PID namespace. The first is its init, whose exit kills all others."""
    with _failing_as("a PID namespace cannot be made"):
        os.unshare(os.CLONE_NEWPID)


def enter(namespace: int) -> None:
    """Enters the network namespace of a descriptor; the calling thread alone."""
    with _failing_as("a network namespace cannot be entered"):
        os.setns(namespace, os.CLONE_NEWNET)


@contextmanager
def inside(namespace: int, back: int) -> Iterator[None]:
    """Enters the network namespace of a descriptor for the time of a `with`, then that of `back`."""
    enter(namespace)
    try:
        yield
    finally:
        enter(back)


def add_to_hosts_file(lines: str) -> bool:
    """Extends /etc/hosts in this mount namespace, from memory. Returns False if the system refuses."""
    with suppress(OSError), tempfile.TemporaryDirectory() as folder:
        _check(_libc.mount(b"tmpfs", os.fsencode(folder), b"tmpfs", 0, None), "no tmpfs")
        try:
            copy = Path(folder, "hosts")
            copy.write_bytes(lines.encode() + Path("/etc/hosts").read_bytes())
            copy.chmod(0o644)
            return bool(_libc.mount(os.fsencode(copy), b"/etc/hosts", None, _MS_BIND, None) == 0)
        finally:
            _libc.umount2(os.fsencode(folder), _MNT_DETACH)
    return False


def take_host_name(name: str) -> None:
    """Gives this process and its children a host name. A refusal is ignored."""
    with suppress(OSError):
        os.unshare(os.CLONE_NEWUTS)
        socket.sethostname(name)


def show_own_proc_and_sys() -> None:
    """Remounts /proc and /sys so that they show this process's PIDs and network. A refusal is ignored."""
    for kind, place in ((b"proc", b"/proc"), (b"sysfs", b"/sys")):
        _libc.mount(kind, place, kind, _MS_NOSUID | _MS_NODEV | _MS_NOEXEC, None)
