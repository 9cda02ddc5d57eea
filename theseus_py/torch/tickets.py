"""How rank 0 tells the other ranks where to join, through torch's store.

A store outlives its ranks: after torchrun restarts a job, or a program makes its groups anew, it still holds the keys
of the earlier attempt. So no fixed key holds the answer. Each process draws a ticket from a counter, and rank 0 answers
all open tickets for as long as it is joining. A new ticket has no old answer, and a restarted rank just draws another.
"""

from __future__ import annotations

import contextlib
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from theseus_py.errors import TheseusError

_TICKETS, _ANSWERED = "theseus/tickets", "theseus/answered"
_STORE_SECONDS = 10.0  # for its last answer to the thread of rank 0
# How a store without delete_key says so, in Python and in C++.
_NO_SUCH_METHOD = re.compile("pure virtual function|not implemented|unimplemented|not supported", re.IGNORECASE)
# Rank 0 may still be answering for a group that a rank of this process has already joined and destroyed.
_used: deque[tuple[bytes, int]] = deque(maxlen=256)


class JoinTimeout(dist.DistBackendError, dist.DistStoreError):
    """A rank has not come. gloo waits for its ranks in the store, so programs expect the store's error."""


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


def innermost(store: Any) -> Any:
    """Return the store behind all prefixes."""
    while (inner := getattr(store, "underlying_store", None)) is not None:
        store = inner
    return store


def read_counter(store: Any, key: str) -> int:
    """Return what has been added to a key."""
    if not isinstance(innermost(store), dist.FileStore):  # type: ignore[attr-defined]
        return int(store.add(key, 0))
    # There, even adding 0 appends a record, and a process that is killed within one hangs all later readers.
    return int(store.get(key)) if store.check([key]) else 0


def _answer_key(ticket: int) -> str:
    return f"theseus/answer/{ticket}"


def _seat_key(rank: int) -> str:
    return f"theseus/seat/{rank}"


def arrive(store: Any, rank: int) -> int:
    """Take a rank's place from any earlier process, once in a join. Return the number of this arrival."""
    return int(store.add(_seat_key(rank), 1))


def replaced_text(rank: int) -> str:
    """Return what the older of a rank's two processes is told."""
    return f"rank {rank} joined twice, and its newer process has taken this one's place"


def ask(store: Any, rank: int, arrival: int, limit: float, hint: str = "") -> bytes:
    """Return an answer of rank 0 that this rank has not had before."""
    deadline = time.monotonic() + limit
    while True:
        # An id grants access to the group, so it must not stay in the store.
        answer = take_from_rank_0(store, _answer_key(store.add(_TICKETS, 1)), limit, hint)
        if read_counter(store, _seat_key(rank)) > arrival:
            raise dist.DistBackendError(replaced_text(rank))
        if (answer, rank) not in _used:
            _used.append((answer, rank))
            return answer
        if time.monotonic() > deadline:
            raise JoinTimeout(f"cannot join the process group: rank 0 is still in an earlier one after {limit:g} s")


def forget(answer: bytes, rank: int) -> None:
    """Let a rank whose join has failed try the same answer again, since rank 0 keeps its seat open."""
    with contextlib.suppress(ValueError):
        _used.remove((answer, rank))


@contextlib.contextmanager
def answering(store: Any, size: int, answer: bytes, on_replaced: Callable[[], object] = lambda: None) -> Iterator[None]:
    """Answer every ticket, on a thread, while the block runs and no newer process is rank 0."""
    if size == 1:
        yield
        return
    stop = threading.Event()
    failures: list[Exception] = []

    def serve() -> None:
        try:
            arrival, answered, pause = arrive(store, 0), read_counter(store, _ANSWERED), 0.0005
            while True:
                drawn = read_counter(store, _TICKETS)
                if read_counter(store, _seat_key(0)) > arrival:
                    on_replaced()
                    return
                for ticket in range(answered + 1, drawn + 1):
                    store.set(_answer_key(ticket), answer)
                if drawn != answered:
                    store.add(_ANSWERED, drawn - read_counter(store, _ANSWERED))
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
        thread.join(_STORE_SECONDS)
