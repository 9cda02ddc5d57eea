"""Measures one NIC against one of another host, in both directions in turn, over the transport that a job would use."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import numpy.typing as npt

from theseus_py import Communicator, _core, empty
from theseus_py.check.cluster.hosts import WRONG_BITS
from theseus_py.check.part import meet
from theseus_py.check.row import LEFT_OUT, Row
from theseus_py.errors import TheseusError

_FIRST_WORDS, _MOST_WORDS, _GROWTH = 8 << 10, 8 << 20, 4
# A shorter transfer may fit the burst that a rate limiter has saved up.
_LONG_SECONDS = 0.1
_ENOUGH_SECONDS, _MOST_SAMPLES = 0.3, 8
_PINGS = 20
Words = npt.NDArray[np.uint64]


def _pattern(words: int, sample: int) -> Words:
    made: Words = np.arange(sample, sample + words, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    return made


def _latency(pair: Communicator) -> float:
    word, best = np.zeros(1, np.int64), np.inf
    calls = (pair.send, pair.recv) if pair.rank == 0 else (pair.recv, pair.send)
    for _ in range(_PINGS):
        start = time.perf_counter()
        for call in calls:
            call(word, 1 - pair.rank)
        best = min(best, time.perf_counter() - start)
    return float(best / 2)


def _send(pair: Communicator, buffer: Words) -> None:
    peer, order = 1 - pair.rank, np.zeros(2, np.int64)
    while True:
        pair.recv(order, peer)
        words, sample = order.tolist()
        if words == 0:
            return
        buffer[:words] = _pattern(words, sample)
        pair.send(order, peer)
        pair.recv(order, peer)  # the receiver's clock runs from before this message
        pair.send(buffer[:words], peer)


def _time_one(pair: Communicator, buffer: Words, sample: int) -> float:
    peer, order = 1 - pair.rank, np.array([buffer.size, sample], np.int64)
    pair.send(order, peer)
    buffer[:] = 0
    pair.recv(order, peer)
    start = time.perf_counter()
    pair.send(order, peer)
    pair.recv(buffer, peer)
    seconds = time.perf_counter() - start
    if wrong := np.count_nonzero(buffer != _pattern(buffer.size, sample)):
        raise RuntimeError(f"{wrong} of {buffer.size} words {WRONG_BITS}")
    return seconds


def _receive(pair: Communicator, buffer: Words) -> float:
    """Returns the best rate at the first size that always takes long enough."""
    words, times = _FIRST_WORDS, list[float]()
    while len(times) < 2 or (sum(times) < _ENOUGH_SECONDS and len(times) < _MOST_SAMPLES):
        times.append(_time_one(pair, buffer[:words], len(times)))
        if times[-1] < _LONG_SECONDS and words < _MOST_WORDS:  # a longer time before it was only a stall
            words, times = words * _GROWTH, []
    pair.send(np.zeros(2, np.int64), 1 - pair.rank)
    return buffer[:words].nbytes / min(times)


def _has_used_the_nic() -> bool:
    """Ranks whose NICs have no route to each other take the control network, whose flows are not counted."""
    try:
        return any(flow["bytes"] for flow in _core.FlowPage(_core.flow_page_fd()).read())
    except TheseusError:  # a sandbox has no such page
        return True


def _move_near(nic: str) -> None:
    """From another socket, a fast NIC does not reach its rate. Memory follows the cores, so this comes first."""
    for kind in ("infiniband", "net"):
        with contextlib.suppress(OSError, ValueError):
            mask = int(
                Path("/sys/class", kind, nic.partition(":")[0], "device/local_cpus").read_text().replace(",", ""), 16
            )
            os.sched_setaffinity(0, {core for core in os.sched_getaffinity(0) if mask >> core & 1})


def measure(nic: str) -> Iterator[Row]:
    """Yields one row, with the bytes per second that this end has received and the seconds of one hop."""
    _move_near(nic)
    buffer, rate = empty(_MOST_WORDS, np.uint64), 0.0
    with Communicator.init(*meet(_core.create_fresh_unique_id), host_memory=True) as pair:
        latency = _latency(pair)
        if not _has_used_the_nic():
            yield Row("NICs", "a pair", LEFT_OUT, note="no subnet or route joins the two NICs")
            return
        for sender in (0, 1):
            if pair.rank == sender:
                _send(pair, buffer)
            else:
                rate = _receive(pair, buffer)
        pair.barrier()
    yield Row("NICs", "a pair", values={"rate": rate, "latency": latency})
