"""Joins a process group, with the unique id passed through torch's store.

Rank 0's answer (tickets.py) has the library that it has chosen in place of gloo, and then the id, an error, or that the
group stays on gloo. Until the group is complete, any rank may end and come back.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import re
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from theseus_py import _core, settings
from theseus_py.errors import RemoteError, TheseusError, Timeout
from theseus_py.torch import tickets
from theseus_py.torch.notices import say
from theseus_py.torch.signals import deferring_signals
from theseus_py.torch.tickets import JoinTimeout

ALL_MUST_REPLACE = "all ranks need THESEUS_REPLACE_GLOO=1"
_ID, _ERROR, _DECLINED = b"id", b"error", b"declined"
_GLOO_PREFIXES = ("GLOO_", "TORCH_GLOO_")
_RANK_0_HAS_ENDED = re.compile(
    f"which serves this communicator's start, ended|does not answer at .*refused|{tickets.replaced_text(0)}"
)
_FOREVER = 1e9  # seconds
_REPORT_SECONDS = 2.0


@deferring_signals
def join(
    store: Any, rank: int, size: int, timeout: float, name: str, label: str, lineage: str = "", choice: str = ""
) -> _core.ProcessGroup:
    """Return when all ranks have joined. DistBackendError says why not, within `timeout` seconds.

    `label` is the backend that the program asked for. A group replaces this process's last one of the same `lineage`.
    `choice` describes what replaces gloo, and must be that of rank 0.
    """
    try:
        return _join(store, rank, size, timeout, name, label, lineage, choice)
    except RuntimeError as error:
        # The ranks that have not come may have ended with that failure.
        if failure := _core.remote_failure_of_groups():
            kind = JoinTimeout if isinstance(error, JoinTimeout) else dist.DistBackendError
            raise kind(f"{error}; another group has failed before: {failure}") from error
        raise


def _join(
    store: Any, rank: int, size: int, timeout: float, name: str, label: str, lineage: str, choice: str
) -> _core.ProcessGroup:
    limit = join_limit(timeout)
    note_host_of(store)
    names = interfaces(label)
    if rank == 0:
        _tell_of_idle_variables()
    options = (name, timeout, limit, patience(timeout), names, lineage)
    try:
        if rank > 0:
            return _follow_rank_0(
                store,
                rank,
                limit,
                choice,
                lambda its: _core.ProcessGroup(its, size, rank, *options),
                may_restart=not lineage,
            )
        try:
            unique_id = _core.create_fresh_unique_id(names)
        except TheseusError as error:
            # A failed rank 0 has no join to wait in, so give the other ranks a moment to draw their tickets.
            with tickets.answering(store, size, _answer(choice, _ERROR, str(error).encode())):
                threading.Event().wait(min(limit, _REPORT_SECONDS) if size > 1 else 0)
            raise
        withdraw = functools.partial(_withdraw, unique_id, size, _core.setting_options())
        with tickets.answering(store, size, _answer(choice, _ID, unique_id), withdraw):
            return _core.ProcessGroup(unique_id, size, 0, *options)
    except Timeout as error:
        hint = f"; {ALL_MUST_REPLACE}" if label == "gloo" else ""
        phrase = f"wait timeout after {limit * 1000:.0f}ms"
        raise JoinTimeout(f"cannot join the process group: {error}{hint} (in gloo's words: {phrase})") from error
    except TheseusError as error:
        raise dist.DistBackendError(f"cannot join the process group: {error}") from error


def _withdraw(unique_id: bytes, size: int, options: dict[str, str]) -> None:
    """Fail this process's join, which sends the ranks that wait in it to the newer rank 0."""
    with settings.options(**options):
        _core.withdraw_unique_id(unique_id, size, tickets.replaced_text(0))


def _follow_rank_0(
    store: Any, rank: int, limit: float, choice: str, enter: Callable[[bytes], _core.ProcessGroup], *, may_restart: bool
) -> _core.ProcessGroup:
    deadline, arrival = time.monotonic() + limit, tickets.arrive(store, rank)
    answer = tickets.ask(store, rank, arrival, limit, ALL_MUST_REPLACE if choice else "")
    while True:
        try:
            return enter(_read(store, answer, rank, choice))
        except BaseException as error:
            tickets.forget(answer, rank)
            has_ended = isinstance(error, RemoteError) and _RANK_0_HAS_ENDED.search(str(error))
            if not (may_restart and has_ended and time.monotonic() < deadline):
                raise
            before = answer
            with contextlib.suppress(RuntimeError):
                answer = tickets.ask(store, rank, arrival, min(limit, settings.seconds("THESEUS_HEARTBEAT_TIMEOUT")))
            if answer == before:
                tickets.forget(answer, rank)
                raise


def decline(store: Any, rank: int, size: int, timeout: float, choice: str) -> None:
    """Take the place of `join` where a group stays on gloo, so that a rank that has chosen otherwise gets an error."""
    limit = join_limit(timeout)
    if rank > 0:
        _read(store, tickets.ask(store, rank, tickets.arrive(store, rank), limit, ALL_MUST_REPLACE), rank, choice)
        return
    counter, deadline = f"theseus/declined/{os.urandom(8).hex()}", time.monotonic() + limit
    replaced = threading.Event()
    with tickets.answering(store, size, _answer(choice, _DECLINED, counter.encode()), replaced.set):
        while tickets.read_counter(store, counter) < size - 1:
            if replaced.is_set():
                raise dist.DistBackendError(tickets.replaced_text(0))
            if time.monotonic() > deadline:
                raise JoinTimeout(
                    f"cannot join the process group: a rank did not come within {limit:g} s ({ALL_MUST_REPLACE})"
                )
            time.sleep(0.01)


def _answer(choice: str, kind: bytes, content: bytes) -> bytes:
    return b"\0".join((choice.encode(), kind, content))


def _read(store: Any, answer: bytes, rank: int, choice: str) -> bytes:
    """Return the id in rank 0's answer. Ranks that chose differently, by what their hosts have, would wait in vain."""
    chosen, _, rest = answer.partition(b"\0")
    kind, _, content = rest.partition(b"\0")
    if kind == _DECLINED:
        counter = content.decode()
        store.add(counter, int(store.add(f"{counter}/{rank}", 1) == 1))
    elif kind != _ID:
        reason = content.decode(errors="replace") if kind == _ERROR else "it has another version of Theseus"
        raise dist.DistBackendError(f"rank 0 could not start the process group: {reason}")
    if (first := chosen.decode(errors="replace")) != choice:
        raise RuntimeError(
            f"rank 0 would use {first or 'theseus by name'}, and rank {rank} {choice or 'theseus by name'}: give all "
            "ranks the compiled torch backend (`python -m theseus_py.torch`), the same THESEUS_TORCH_ADAPTER, the same "
            "backend, and a device_id to all or none"
        )
    return content


def interfaces(label: str) -> str:
    """Return GLOO_SOCKET_IFNAME, where that applies to a group whose program asked for the backend `label`.

    Like gloo, this reads the environment for each group, and takes a single character for no name. Without it, NCCL's
    variables choose, except where they would fail a group that replaces gloo.
    """
    # A program that names Theseus has always been able to choose with NCCL's variable.
    if label != "gloo" and settings.setting("NCCL_SOCKET_IFNAME"):
        return ""
    names = os.environ.get("GLOO_SOCKET_IFNAME", "").strip()
    if len(names) > 1:
        return os.fsencode(names).decode(errors="replace")
    return _core.interfaces_despite_nccl() if label == "gloo" else ""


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
    if isinstance(host := getattr(tickets.innermost(store), "host", None), str):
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


@atexit.register
def _settle_groups() -> None:
    """Finish the calls of groups that the program did not destroy, while their callbacks can still run Python."""
    _core.settle_process_groups(failing=hasattr(sys, "last_value"))
