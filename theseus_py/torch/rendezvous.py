"""Joins a process group, with the unique id passed through torch's store.

A store outlives its ranks: after torchrun restarts a job, or a program makes its groups anew, it still holds the keys
of the earlier attempt. So no fixed key holds the id. Each rank draws a ticket from a counter, and rank 0 answers
tickets for as long as it is joining. A new ticket has no old answer.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import re
import sys
import threading
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from theseus_py import _core, settings
from theseus_py.errors import TheseusError, Timeout
from theseus_py.torch.notices import say
from theseus_py.torch.signals import deferring_signals

ALL_MUST_REPLACE = "all ranks need THESEUS_REPLACE_GLOO=1"
_TICKETS = "theseus/tickets"
_ID, _ERROR = b"id:", b"error:"
_GLOO_PREFIXES = ("GLOO_", "TORCH_GLOO_")
# How a store without delete_key says so, in Python and in C++.
_NO_SUCH_METHOD = re.compile("pure virtual function|not implemented|unimplemented|not supported", re.IGNORECASE)
_FOREVER = 1e9  # seconds
# Rank 0 may still be answering for a group that a rank of this process has already joined and destroyed.
_used_ids: set[tuple[bytes, int]] = set()


class JoinTimeout(dist.DistBackendError, dist.DistStoreError):
    """A rank has not come. gloo waits for its ranks in the store, so programs expect the store's error."""


@deferring_signals
def join(
    store: Any, rank: int, size: int, timeout: float, name: str, label: str, lineage: str = ""
) -> _core.ProcessGroup:
    """Return when all ranks have joined. DistBackendError says why not, within `timeout` seconds.

    `label` is the backend that the program asked for. A group replaces this process's last one of the same `lineage`.
    """
    try:
        return _join(store, rank, size, timeout, name, label, lineage)
    except RuntimeError as error:
        # The ranks that have not come may have ended with that failure.
        if failure := _core.remote_failure_of_groups():
            kind = JoinTimeout if isinstance(error, JoinTimeout) else dist.DistBackendError
            raise kind(f"{error}; another group has failed before: {failure}") from error
        raise


def _join(store: Any, rank: int, size: int, timeout: float, name: str, label: str, lineage: str) -> _core.ProcessGroup:
    limit = join_limit(timeout)
    names = interfaces(label)
    if rank == 0:
        _tell_of_idle_variables()
    note_host_of(store)
    options = (name, timeout, limit, patience(timeout), names, lineage)
    try:
        if rank > 0:
            return _core.ProcessGroup(_ask(store, rank, limit), size, rank, *options)
        try:
            unique_id = _core.create_fresh_unique_id(names)
        except TheseusError as error:
            # A failed rank 0 has no join to wait in, so give the other ranks a moment to draw their tickets.
            with _answering(store, size, _ERROR + str(error).encode()):
                threading.Event().wait(min(limit, 2.0) if size > 1 else 0)
            raise
        with _answering(store, size, _ID + unique_id):
            return _core.ProcessGroup(unique_id, size, 0, *options)
    except Timeout as error:
        hint = f"; {ALL_MUST_REPLACE}" if label == "gloo" else ""
        phrase = f"wait timeout after {limit * 1000:.0f}ms"
        raise JoinTimeout(f"cannot join the process group: {error}{hint} (in gloo's words: {phrase})") from error
    except TheseusError as error:
        raise dist.DistBackendError(f"cannot join the process group: {error}") from error


def interfaces(label: str) -> str:
    """Return GLOO_SOCKET_IFNAME, where that applies to a group whose program asked for the backend `label`.

    Like gloo, this reads the environment for each group, and takes a single character for no name.
    """
    # A program that names Theseus has always been able to choose with NCCL's variable.
    if label != "gloo" and settings.setting("NCCL_SOCKET_IFNAME"):
        return ""
    names = os.environ.get("GLOO_SOCKET_IFNAME", "").strip()
    return os.fsencode(names).decode(errors="replace") if len(names) > 1 else ""


@functools.cache
def _tell_of_idle_variables() -> None:
    idle = sorted(name for name, value in os.environ.items() if name.startswith(_GLOO_PREFIXES) and value)
    idle = [name for name in idle if name != "GLOO_SOCKET_IFNAME"]
    transport = os.environ.get("GLOO_DEVICE_TRANSPORT", "").upper()
    if transport == "TCP":
        idle.remove("GLOO_DEVICE_TRANSPORT")
    if idle:
        unencrypted = "; their traffic is not encrypted" if "TLS" in transport else ""
        verb = "has" if len(idle) == 1 else "have"
        say(f"warning: {', '.join(idle)} {verb} no effect on groups that Theseus runs{unencrypted}")


def note_host_of(store: Any) -> None:
    """All ranks reach the host of a TCP store, so the interface that leads there is a good one."""
    while (inner := getattr(store, "underlying_store", None)) is not None:
        store = inner
    if isinstance(host := getattr(store, "host", None), str):
        _core.note_root(host)


def patience(timeout: float) -> float:
    """Gloo has no heartbeats: it waits for a paused rank until a call times out."""
    if not settings.is_default("THESEUS_HEARTBEAT_TIMEOUT"):
        return 0.0
    return timeout if timeout > 0 else _FOREVER


def join_limit(timeout: float) -> float:
    """The group's timeout, or THESEUS_INIT_TIMEOUT where that is set and shorter."""
    limit = settings.seconds("THESEUS_INIT_TIMEOUT")
    if timeout <= 0:
        return limit
    return timeout if settings.is_default("THESEUS_INIT_TIMEOUT") else min(timeout, limit)


def take_from_rank_0(store: Any, key: str, limit: float, hint: str = "") -> bytes:
    """Wait for a key that rank 0 sets, and remove it if the store can."""
    try:
        store.wait([key], timedelta(seconds=limit))
        value: bytes = store.get(key)
    except RuntimeError as error:
        kind = JoinTimeout if isinstance(error, dist.DistStoreError) else dist.DistBackendError
        raise kind(
            f"cannot join the process group: rank 0 did not come within {limit:g} s{hint and f' ({hint})'}, "
            f"or the store failed: {error}"
        ) from error
    try:
        store.delete_key(key)
    except RuntimeError as error:
        if not isinstance(error, NotImplementedError) and not _NO_SUCH_METHOD.search(str(error)):
            raise dist.DistBackendError(f"cannot join the process group: the store failed: {error}") from error
    return value


def _answer_key(ticket: int) -> str:
    return f"theseus/answer/{ticket}"


def _ask(store: Any, rank: int, limit: float) -> bytes:
    while True:
        # The id grants access to the group, so it must not stay in the store.
        answer = take_from_rank_0(store, _answer_key(store.add(_TICKETS, 1)), limit)
        if not answer.startswith(_ID):
            reason = answer.removeprefix(_ERROR).decode(errors="replace")
            raise dist.DistBackendError(f"rank 0 could not start the process group: {reason}")
        if (answer, rank) not in _used_ids:
            _used_ids.add((answer, rank))
            return answer.removeprefix(_ID)


@contextlib.contextmanager
def _answering(store: Any, size: int, answer: bytes) -> Iterator[None]:
    """Answer every ticket, on a thread, while the block runs."""
    if size == 1:
        yield
        return
    stop = threading.Event()
    failures: list[Exception] = []

    def serve() -> None:
        try:
            # The ranks that came before rank 0 hold the last tickets.
            answered, pause = max(0, store.add(_TICKETS, 0) - (size - 1)), 0.0005
            while True:
                drawn = store.add(_TICKETS, 0)
                for ticket in range(answered + 1, drawn + 1):
                    store.set(_answer_key(ticket), answer)
                answered, pause = drawn, min(1.5 * pause, 0.05)
                if stop.wait(pause):
                    return
        except Exception as error:
            failures.append(error)

    thread = threading.Thread(target=serve, name="theseus rendezvous", daemon=True)
    thread.start()
    try:
        yield
    except TheseusError as error:
        if failures:
            raise dist.DistBackendError(f"cannot join the process group: the store failed: {failures[0]}") from error
        raise
    finally:
        stop.set()
        thread.join()


@atexit.register
def _settle_groups() -> None:
    """Finish the calls of groups that the program did not destroy, while their callbacks can still run Python."""
    _core.settle_process_groups(failing=hasattr(sys, "last_value"))
