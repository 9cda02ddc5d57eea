"""One rank of the benchmark `deterministic`. It has two communicators, one with the mode and one without.

Every message repeats the same PERIOD values from some offset on, so each value is summed at many sizes and places.
For the tree order, the ranks of every job share the same LEAVES, so the sums of all jobs must have the same bits.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

import theseus_py
from benchmarks.runtime.order_oracle import Floats, fixed_order_sum, leaves_of, rounded, to_bits, tree_sum
from theseus_py import Communicator, Explanation, _core, context, device
from theseus_py.dtypes import Collective, RedOp, data_type
from theseus_py.spawn import die_with_parent, end_with, report

PERIOD = 4099
LEAVES = range(16)
COLLECTIVES = ("AllReduce", "ReduceScatter", "Reduce")
DTYPES = {"1": ("float32", "bfloat16"), "tree": ("float32", "bfloat16", "float16")}  # by order
_SCALED_BELOW = 1 << 20  # bytes; larger messages are only summed
_SLOW = 0.1  # of a NIC's speed


@dataclass(frozen=True)
class Options:
    """What a job does. Sizes are the bytes that a rank puts in."""

    hosts: Sequence[int]  # of each rank
    rails: int = 1
    rate: int = 0  # bytes per second of a NIC; 0: not paced
    members: Sequence[int] = ()  # of the sub-group to use, in the order of its ranks; empty: all ranks
    sizes: Sequence[int] = ()  # whose results are compared
    swaps: Sequence[str] = ()  # algorithms that are published, one after the other
    heals: bool = False
    tunes: bool = False
    timed: dict[str, int] = field(default_factory=dict)  # size by collective
    rounds: int = 0
    order: str = "1"  # THESEUS_DETERMINISTIC


def values_of(rank: int, dtype: str) -> Floats:
    """Full mantissas over four decades, so that nearly every addition rounds."""
    numbers = np.random.default_rng(rank)
    return rounded((numbers.standard_normal(PERIOD) * 10 ** numbers.uniform(-2, 2, PERIOD)).astype(np.float32), dtype)


@functools.cache
def input_of(rank: int, ranks: int, dtype: str, order: str) -> Floats:
    """What a rank puts in: for the tree order, the sum of its leaves."""
    leaves = leaves_of(rank, ranks, LEAVES) if order == "tree" else [rank]
    return tree_sum([values_of(leaf, dtype) for leaf in leaves], dtype)


def factor_of(op: str, rank: int, ranks: int, dtype: str) -> Floats:
    """By which a rank's input is multiplied before it is added."""
    factor = {"avg": 1 / ranks, "premulsum": 0.7 + rank / 3}.get(op, 1.0)
    return rounded(np.array([factor], np.float32), dtype)


class Results:
    """Runs reductions on a communicator, and keeps the lowest and the highest bits that each value's sum has had."""

    def __init__(self, communicator: Communicator, hosts: Sequence[int], order: str) -> None:
        self.communicator = communicator
        self.schedules: set[str] = set()
        self._hosts = hosts
        self._order = order
        self._draw = np.random.default_rng(0)  # the same on all ranks
        self._seen: dict[tuple[str, str], tuple[NDArray[np.int64], NDArray[np.int64]]] = {}

    def explain(self, collective: str, size: int) -> Explanation:
        """Of a request of float32."""
        return self.communicator.explain(collective, self._count(collective, size, "float32"))

    def run_all(self, sizes: Sequence[int]) -> None:
        for size, collective, dtype in itertools.product(sizes, COLLECTIVES, DTYPES[self._order]):
            for op in ("sum", "avg", "premulsum") if size < _SCALED_BELOW else ("sum",):
                self.run(collective, size, dtype, op)

    def run(self, collective: str, size: int, dtype: str = "float32", op: str = "sum") -> None:
        """The offset and the root are drawn, and whether the buffers are shared, and the same one."""
        rank, ranks = self.communicator.rank, self.communicator.ranks
        offset, root, shared, in_place = (int(self._draw.integers(top)) for top in (PERIOD, ranks, 2, 2))
        count = self._count(collective, size, dtype)
        blocks, first = (ranks, rank * count) if collective == "ReduceScatter" else (1, 0)
        data = np.resize(np.roll(to_bits(input_of(rank, ranks, dtype, self._order), dtype), -offset), blocks * count)
        send = self._buffer(data, bool(shared))
        recv = send[first : first + count] if in_place else self._buffer(np.zeros(count, data.dtype), bool(shared))
        core, kind = self.communicator._core, int(data_type(dtype))
        self.schedules.add(self.communicator.explain(collective, count, dtype, root).chosen)
        factor = to_bits(factor_of(op, rank, ranks, dtype), dtype).tobytes()
        handle = core.create_premulsum(kind, factor) if op == "premulsum" else int(RedOp[op.upper()])
        # By address, since NumPy has no bfloat16.
        core.run_plan(0, int(Collective.of(collective)), _address(send), _address(recv), count, kind, handle, root, 0)
        if op == "premulsum":
            core.destroy_op(handle)
        if collective != "Reduce" or rank == root:
            self._take(recv if isinstance(recv, np.ndarray) else recv.numpy(), offset + first, dtype, op)

    def summary(self) -> dict[str, Any]:
        """Counts the values that were summed, those with several results, and those with another than the oracle's."""
        counts = {"values": 0, "varying": 0, "wrong": 0}
        for (dtype, op), (low, high) in self._seen.items():
            right, seen = to_bits(self._expected(dtype, op), dtype), high >= 0
            counts["values"] += int(seen.sum())
            counts["varying"] += int((seen & (low != high)).sum())
            counts["wrong"] += int((seen & ((low != right) | (high != right))).sum())
        return {**counts, "schedules": sorted(self.schedules)}

    def _expected(self, dtype: str, op: str) -> Floats:
        ranks, order = self.communicator.ranks, self._order
        if order == "tree" and op == "sum":  # knows nothing of the ranks
            return tree_sum([values_of(leaf, dtype) for leaf in LEAVES], dtype)
        inputs = [
            rounded(input_of(r, ranks, dtype, order) * factor_of(op, r, ranks, dtype), dtype) for r in range(ranks)
        ]
        return tree_sum(inputs, dtype) if order == "tree" else fixed_order_sum(inputs, self._hosts, dtype)

    def _count(self, collective: str, size: int, dtype: str) -> int:
        blocks = self.communicator.ranks if collective == "ReduceScatter" else 1
        return max(1, size // (4 if dtype == "float32" else 2) // blocks)

    def _buffer(self, data: NDArray[Any], shared: bool) -> Any:
        if self.communicator.device is not None:
            return device.from_numpy(data, self.communicator.device)
        if not shared:
            return data
        buffer = theseus_py.empty(len(data), data.dtype)
        buffer[:] = data
        return buffer

    def _take(self, bits: NDArray[Any], offset: int, dtype: str, op: str) -> None:
        low, high = self._seen.setdefault((dtype, op), (np.full(PERIOD, 1 << 32), np.full(PERIOD, -1)))
        whole = len(bits) // PERIOD * PERIOD
        for rows in (bits[:whole].reshape(-1, PERIOD), bits[None, whole:]):
            if rows.size:
                places = (offset + np.arange(rows.shape[1])) % PERIOD
                low[places] = np.minimum(low[places], rows.min(axis=0))
                high[places] = np.maximum(high[places], rows.max(axis=0))


def _address(buffer: Any) -> int:
    return int(buffer.ctypes.data if isinstance(buffer, np.ndarray) else buffer.address)


class Rank:
    """The phases of a job."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._worlds: list[Communicator] = []
        self._both = {"fixed": self._join(options.order), "free": self._join("0")}

    def run(self) -> None:
        options = self._options
        self._compare()
        for number, algorithm in enumerate(options.swaps):
            self._swap(f"swap.{algorithm}", algorithm, number)
        for collective in COLLECTIVES if options.tunes else ():
            self._tune(collective, max(options.sizes))
        if options.heals:
            self._heal()
            self._compare()
        for collective, size in options.timed.items():
            self._time(collective, size)
        report("bits", **{mode: results.summary() for mode, results in self._both.items()})
        for communicator in [each.communicator for each in self._both.values()] + self._worlds:
            communicator.destroy()

    def _join(self, deterministic: str) -> Results:
        options = self._options
        host = options.hosts[int(os.environ["RANK"])]
        os.environ["THESEUS_HOST"] = f"{os.environ['THESEUS_JOB_ID']}-{host}"
        os.environ["THESEUS_NICS"] = ",".join(f"127.0.{host + 1}.{rail + 1}" for rail in range(options.rails))
        os.environ["THESEUS_DETERMINISTIC"] = deterministic
        _core.reload_settings()
        world = Communicator.from_env()
        if not options.members:
            return Results(world, options.hosts, options.order)
        self._worlds.append(world)
        others = [rank for rank in range(world.ranks) if rank not in options.members]
        members = list(options.members) if world.rank in options.members else others
        group = world.split(int(world.rank in options.members), members.index(world.rank))
        assert group is not None
        return Results(group, [options.hosts[rank] for rank in members], options.order)

    def _compare(self) -> None:
        for results in self._both.values():
            results.run_all(self._options.sizes)

    def _swap(self, name: str, algorithm: str, score: int) -> None:
        """Publishes an algorithm for AllReduce, which then runs wherever it is not refused."""
        size = max(self._options.sizes)
        if os.environ["RANK"] == "0":
            context.new_sched(name, "AllReduce", algorithm=algorithm, usable="bytes > 4", score=str(score - 100))
            context.sync()

        def is_settled(results: Results) -> bool:
            found = results.explain("AllReduce", size)
            refused = any(each.algorithm == name and "DETERMINISTIC" in each.reason for each in found.candidates)
            # Ranks learn of a refusal at different times.
            agreed = np.array([found.chosen == name or refused])
            results.communicator.all_reduce(agreed, op="min")
            return bool(agreed[0])

        for results in self._both.values():
            _reduce_until(results, min(size, 1 << 16), is_settled)
            for each, dtype in itertools.product(self._options.sizes, DTYPES[self._options.order]):
                results.run("AllReduce", each, dtype)

    def _tune(self, collective: str, size: int) -> None:
        """Repeats a request until the tuner has tried its variants on it."""
        for results in self._both.values():
            while not results.explain(collective, size).settled:
                results.run(collective, size)
            tried = results.explain(collective, size).candidates
            results.schedules |= {each.algorithm for each in tried if each.measured is not None}

    def _heal(self) -> None:
        """Caps a NIC, and goes on until the agents have published schedules around it."""
        options = self._options
        size = max([*options.sizes, *options.timed.values()])
        if os.environ["RANK"] == "0":
            _core.set_nic_rate(f"{os.environ['THESEUS_JOB_ID']}-1", 1, options.rate * _SLOW)

        def is_healed(results: Results) -> bool:
            return all(results.explain(each, size).chosen.startswith("heal.") for each in COLLECTIVES)

        for results in self._both.values():
            _reduce_until(results, min(size, 2 << 20), is_healed)

    def _time(self, collective: str, size: int) -> None:
        """The modes take turns. The first round is not counted, since it compiles and connects."""
        ranks = self._both["fixed"].communicator.ranks
        send = np.ones(size // 4 // ranks * ranks, np.float32)
        recv = np.ones(len(send) // (ranks if collective == "ReduceScatter" else 1), np.float32)
        seconds: dict[str, list[float]] = {mode: [] for mode in self._both}
        for number in range(self._options.rounds + 1):
            for mode in sorted(self._both, reverse=number % 2 == 1):
                communicator = self._both[mode].communicator
                call = {"AllReduce": communicator.all_reduce, "ReduceScatter": communicator.reduce_scatter}
                communicator.barrier()
                begin = time.perf_counter()
                call.get(collective, communicator.reduce)(send, recv)
                communicator.barrier()
                seconds[mode].append(time.perf_counter() - begin)
        chosen = {mode: results.explain(collective, size).chosen for mode, results in self._both.items()}
        timed = {mode: each[1:] for mode, each in seconds.items()}
        report("time", collective=collective, size=size, seconds=timed, chosen=chosen)


def _reduce_until(results: Results, size: int, done: Callable[[Results], bool]) -> None:
    while not done(results):
        results.run("AllReduce", size)


def main() -> None:
    """Entry point: the Options as JSON."""
    die_with_parent()
    try:
        Rank(Options(**json.loads(sys.argv[1]))).run()
    except Exception as error:
        end_with(error)


if __name__ == "__main__":
    main()
