"""The cases of process_group_nccl.py in which a rank or a call fails."""

from __future__ import annotations

import os
import signal
import sys
import threading
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from nccl_rank import CUDA, IS_NCCL2, Rank, check


def exchange(me: Rank, checked: bool = True) -> None:
    """Send to the next rank and receive from the one before, in one batch."""
    after, before = (me.rank + 1) % me.ranks, (me.rank - 1) % me.ranks
    out = me.room(1000)
    both = [dist.P2POp(dist.isend, me.mine(1000), after), dist.P2POp(dist.irecv, out, before)]
    for work in dist.batch_isend_irecv(both):
        work.wait()
    if checked:
        check(out, me.values(before, 1000))


def fails(me: Rank, *words: str, what: str = "collective", count: int = 1000) -> None:
    """One all_reduce, or one batch of point-to-point calls, which raises an error that holds these words."""
    # nccl2's wait() asks only whether the kernel has ended, so what a kernel found is raised by the next call.
    calls = 2 if IS_NCCL2 and os.environ["THESEUS_DEVICE"] != "host" else 1
    raised = RuntimeError if IS_NCCL2 else dist.DistBackendError
    try:
        for _ in range(calls):
            if what == "collective":
                dist.all_reduce(me.mine(count), async_op=True).wait()
            else:
                exchange(me, checked=False)
            torch.cuda.synchronize()
    except raised as error:
        for word in ("NCCL" if IS_NCCL2 else "NCCL error", *words):
            assert word in str(error), f"{word!r} is not in: {error}"
        return
    raise AssertionError(f"{what} did not fail")


def used(me: Rank, **how: Any) -> Any:
    """Join and use the group once; return its NCCL backend."""
    me.join(**how)
    buffer = me.mine(10)
    dist.all_reduce(buffer)
    check(buffer, me.all(10).sum(0))
    return dist.group.WORLD._get_backend(me.device)


def leave() -> None:
    """End without PyTorch's farewell: after a failure it would wait for ranks that do not come."""
    sys.stdout.flush()
    os._exit(0)


def case_never_comes(me: Rank, what: str) -> None:
    """With THESEUS_TIMEOUT: the call itself gives up, in the caller's thread."""
    used(me, eager=what != "collective")
    if what != "collective":
        exchange(me)
    if me.rank == 0:
        fails(me, "THESEUS_TIMEOUT", what=what)
    else:
        sys.stdin.read()
    leave()


def case_abort(me: Rank, what: str) -> None:
    """Another thread aborts the group while a call waits for a rank that does not come: the call returns."""
    backend = used(me, eager=what != "collective")
    if me.rank == 0:
        threading.Timer(0.5, backend.abort).start()
        fails(me, what=what)
    else:
        sys.stdin.read()
    leave()


def case_watchdog_wait(me: Rank) -> None:
    """A kernel that does not end: PyTorch's watchdog aborts the communicator, and wait() raises."""
    used(me, timeout=timedelta(seconds=2))
    CUDA.hold(me.rank == 0)
    work = dist.all_reduce(me.mine(10), async_op=True)
    if me.rank == 1:
        sys.stdin.read()
        leave()
    try:
        work.wait()
    except dist.DistBackendError as error:
        assert "imeout" in str(error) or "timed out" in str(error), error
    else:
        raise AssertionError("wait() did not raise")
    leave()


def case_watchdog_frees_a_waiting_call(me: Rank) -> None:
    """The same, while the caller's thread is inside the next call, for which rank 1 does not come."""
    used(me, timeout=timedelta(seconds=2))
    CUDA.hold(me.rank == 0)
    dist.all_reduce(me.mine(10), async_op=True)
    if me.rank == 0:
        fails(me)
    else:
        sys.stdin.read()
    leave()


def case_kernel_is_aborted(me: Rank, who: str) -> None:
    """The call has returned long since; the stream ends only if the abort reaches our kernel."""
    backend = used(me)
    if me.rank == 1:
        sys.stdin.read()
        leave()
    dist.group.WORLD.set_timeout(timedelta(seconds=2 if who == "watchdog" else 3600))
    work = dist.all_reduce(me.mine(10), async_op=True)
    if who == "caller":
        assert not work.is_completed()
        backend.abort()
    torch.cuda.synchronize()
    leave()


def case_killed(me: Rank) -> None:
    """The last rank is killed; the others are told that it was it."""
    used(me)
    if me.rank == me.ranks - 1:
        os.kill(os.getpid(), signal.SIGKILL)
    fails(me, f"rank {me.ranks - 1}")
    leave()


def case_mismatch(me: Rank, other: str, *words: str) -> None:
    """Different counts: an error that holds these words, not a hang."""
    used(me)
    fails(me, *words, count=1000 if me.rank == 0 else int(other))
    leave()


def case_ring(me: Rank) -> None:
    """Pipeline training's pattern: batches of sends and receives between collectives, in an eager group and in a part
    of it, which is split off, ended, and leaves the whole as it was.
    """
    used(me, eager=True)
    pair = dist.new_group([0, 1])
    for salt in range(5):
        exchange(me)
        buffer = me.mine(1000, salt=salt)
        work = dist.all_reduce(buffer, async_op=True)
        exchange(me)
        work.wait()
        check(buffer, me.all(1000, salt=salt).sum(0))
        if me.rank < 2:
            out = me.room(100)
            both = [
                dist.P2POp(dist.isend, me.mine(100, salt=salt), 1 - me.rank, pair),
                dist.P2POp(dist.irecv, out, 1 - me.rank, pair),
            ]
            for each in dist.batch_isend_irecv(both):
                each.wait()
            check(out, me.values(1 - me.rank, 100, salt=salt))
    if me.rank < 2:
        dist.destroy_process_group(pair)
    exchange(me)
    dist.destroy_process_group()


def case_shrink(me: Rank) -> None:
    """PyTorch's shrink_group, through ncclCommShrink: the last rank leaves, the others go on."""
    used(me, eager=True)
    if me.rank == me.ranks - 1:
        sys.stdin.read()
        leave()
    dist.shrink_group([me.ranks - 1])
    buffer = me.mine(10)
    dist.all_reduce(buffer)
    check(buffer, me.all(10)[:-1].sum(0))
    leave()
