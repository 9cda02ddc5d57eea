"""The communicator: collectives over NumPy arrays, torch tensors and other buffers.

Buffers are never copied. In host memory, a buffer is a NumPy array, a torch CPU tensor, or an object with DLPack,
__array_interface__ or the buffer protocol. On GPUs, it is an object with
__cuda_array_interface__, such as an array of theseus_py.device, CuPy or numba, or a torch CUDA tensor. Buffers must be
C-contiguous, and outputs must be writable. Sizes and types are checked; an error message starts with the call and the
argument. bool is reduced as 0 and 1 (sum is or, prod is and). Complex numbers can be moved, summed and averaged.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Protocol

from theseus_py import _core, launch, settings
from theseus_py.dtypes import Collective, DataType, data_type, encode_scalar
from theseus_py.errors import InvalidArgument, TheseusError

__all__ = [
    "Candidate",
    "Communicator",
    "Explanation",
    "LoadedPlan",
    "PreMulSum",
    "ReduceOp",
    "Work",
    "create_unique_id",
    "group",
    "init_all",
]


@dataclass(frozen=True)
class Candidate:
    """An algorithm that was considered for a request.

    `score` is the predicted time in seconds, if it is usable. `measured` is the time that the tuner found, if any.
    """

    algorithm: str
    usable: bool
    score: float
    reason: str
    measured: float | None = None


@dataclass(frozen=True)
class Explanation:
    """The algorithm that a request would use, and the reason.

    `settled` tells whether the tuner has ended its search; it is None where such requests are not tuned. `trials`
    counts the requests that the search has taken.
    """

    chosen: str
    reason: str
    candidates: tuple[Candidate, ...]
    settled: bool | None = None
    trials: int = 0


class SupportsPlanBytes(Protocol):
    """A plan that can serialise itself, as resccl.Plan does."""

    def to_bytes(self) -> bytes: ...


@dataclass(frozen=True)
class LoadedPlan:
    """A plan returned by `Communicator.load_plan`. Pass it as `plan=` to a call on the same communicator.

    `thread_blocks` and `connections` count this rank's. `in_place` and `out_of_place` tell for which forms the plan is
    correct. If `any_count` is false, calls whose count is not a multiple of `chunks_per_block` run on copies of the
    buffers. If `scales` is false, the plan supports neither floating-point averages nor premulsum().
    """

    communicator: Communicator = field(repr=False)
    id: int = field(repr=False)
    name: str
    collective: Collective
    root: int
    chunks_per_block: int
    in_place: bool
    out_of_place: bool
    any_count: bool
    scales: bool
    thread_blocks: int
    connections: int


class Work:
    """An asynchronous call. Do not touch its buffers until it is done. Thread-safe."""

    __slots__ = ("_work",)

    def __init__(self, work: _core.Work) -> None:
        self._work = work

    def wait(self, timeout: float | None = None) -> None:
        """Wait at most `timeout` seconds (None: no limit).

        Raises the call's error, or Timeout. After a Timeout the call continues.
        """
        self._work.wait(-1.0 if timeout is None else max(0.0, timeout))

    def done(self) -> bool:
        """Whether the call has finished, successfully or not. Never blocks."""
        return self._work.done()

    def exception(self) -> TheseusError | None:
        """The call's error; None while it runs and after success. Never blocks."""
        return self._work.exception()


class PreMulSum:
    """A reduction that multiplies each input by this rank's factor and sums; made by Communicator.premulsum."""

    def __init__(self, core: _core.Communicator, dtype: DataType, scalar: float) -> None:
        self._core = core
        self.dtype = dtype
        self.scalar = scalar
        self.handle = core.create_premulsum(int(dtype), encode_scalar(scalar, dtype))

    def destroy(self) -> None:
        """Release the handle; later calls that use it fail. May be called twice."""
        handle, self.handle = self.handle, -1
        if handle >= 0 and self._core.is_open:
            self._core.destroy_op(handle)

    def __del__(self) -> None:
        # This can fail during interpreter shutdown. Destroying the communicator also frees the handle.
        with contextlib.suppress(Exception):
            self.destroy()


ReduceOp = str | int | PreMulSum


def _wrap(work: _core.Work | None) -> Work | None:
    return None if work is None else Work(work)


def _check_placement(function: str, host_memory: bool, *, names_gpu: bool) -> None:
    if host_memory and names_gpu:
        raise InvalidArgument(f"{function}: a GPU is named, but host_memory is true; leave one of the two out")


def create_unique_id() -> bytes:
    """Return the 128-byte id of a new communicator. One rank creates it and passes it to the others."""
    return _core.create_unique_id()


class Communicator:
    """One rank's handle. Create it with init, from_env or init_all; end it with destroy, abort or a `with` block.

    All ranks must call the same collectives in the same order. A call returns when its result is ready; with
    `async_op=True` it returns a Work at once. Inside `group()`, calls are queued and run when the group ends. `op` is
    "sum", "prod", "max", "min", "avg", or a result of premulsum(). `plan` is a result of load_plan(); without it, the
    policy selects a schedule. Ctrl-C interrupts a blocked call and fails the communicator on this rank.

    On GPUs, a call returns once it is queued on `stream`: an int, a stream of theseus_py.device, torch or CuPy, or an
    object with `__cuda_stream__`. None means the array's own stream (CuPy's current one), or else the default stream.
    The result is ready when the stream reaches that point, and the buffers must not be touched before. With
    `async_op=True`, the returned Work reports when that is.
    """

    def __init__(self, core: _core.Communicator) -> None:
        """Wrap a native communicator; users call init, from_env or init_all instead."""
        self._core = core
        self.rank: int = core.rank
        self.ranks: int = core.ranks
        self.name: str = core.name
        self._device = core.device

    # --- Beginning and end.

    @classmethod
    def init(
        cls,
        unique_id: bytes,
        ranks: int,
        rank: int,
        *,
        blocking: bool = True,
        name: str = "",
        device: int | None = None,
        host_memory: bool = False,
    ) -> Communicator:
        """Join the communicator with the id `unique_id`, as `rank` of `ranks`.

        The call waits for the other ranks. With `blocking=False`, this and later calls return at once; the communicator
        is ready when `in_progress` is false and `async_error` is None. `device` is this rank's GPU (None: that of its
        first GPU array, or under THESEUS_DEVICE=cuda the calling thread's current GPU).
        With `host_memory=True`, this communicator and
        those derived from it use host memory regardless of THESEUS_DEVICE. Raises InvalidArgument, RemoteError or
        Timeout.
        """
        _check_placement("init", host_memory, names_gpu=device is not None)
        ordinal = -1 if device is None else device
        return cls(_core.Communicator.init(bytes(unique_id), ranks, rank, blocking, name, ordinal, host_memory))

    @classmethod
    def from_env(
        cls,
        environ: Mapping[str, str] | None = None,
        *,
        blocking: bool = True,
        name: str = "",
        device: int | None = None,
        host_memory: bool = False,
    ) -> Communicator:
        """Join the communicator of all ranks that torchrun, mpirun or srun started.

        Each call creates a new communicator, so all ranks must call it the same number of times. Raises InvalidUsage if
        no launcher is detected.
        """
        place = launch.discover(settings.environment() if environ is None else environ)
        if place.address is not None:
            _core.note_root(os.fsencode(place.address).decode(errors="replace"))
        unique_id = launch.exchange_unique_id(place, _core.create_fresh_unique_id)
        return cls.init(
            unique_id, place.ranks, place.rank, blocking=blocking, name=name, device=device, host_memory=host_memory
        )

    def split(self, color: int | None, key: int = 0, *, name: str | None = None) -> Communicator | None:
        """Create a communicator of the ranks with the same color, ordered by key and then by their current rank.

        All ranks must call it. A rank that passes `color=None` joins no communicator and gets None.
        """
        if color is not None and color < 0:
            raise InvalidArgument(f"split: color {color} is negative; pass None to be in no part")
        core = self._core.split(-1 if color is None else color, key, name)
        return None if core is None else Communicator(core)

    def shrink(self, excluded: Sequence[int], *, abort: bool = False) -> Communicator:
        """Create a communicator of all ranks except `excluded`. The excluded ranks do not call it.

        `abort=True` first cancels outstanding calls, and therefore works after a rank has died.
        """
        return Communicator(self._core.shrink(list(excluded), abort))

    def finalize(self) -> None:
        """Finish outstanding work; later calls are refused."""
        self._core.finalize()

    @property
    def device(self) -> int | None:
        """This rank's GPU; None on host memory, which under THESEUS_DEVICE=auto may end at the first GPU array."""
        if self._device < 0 and self._core.is_open:
            self._device = self._core.device
        return self._device if self._device >= 0 else None

    def destroy(self) -> None:
        """Finalize if necessary and free all resources. May be called twice."""
        self._core.destroy()

    def abort(self) -> None:
        """Free all resources at once, without waiting for peers. Any thread may call it, also twice."""
        self._core.abort()

    def revoke(self) -> None:
        """Make outstanding and later calls fail with InvalidUsage, on all ranks; `split` and `shrink` still work."""
        self._core.revoke()

    def __enter__(self) -> Communicator:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None or (isinstance(error, SystemExit) and error.code in (None, 0)):
            self.destroy()
        else:
            self.abort()

    def __repr__(self) -> str:
        state = "" if self._core.is_open else ", closed"
        name = f" {self.name!r}" if self.name else ""
        return f"<Communicator{name}: rank {self.rank} of {self.ranks}{state}>"

    # --- State.

    @property
    def in_progress(self) -> bool:
        """Whether init or any call is still outstanding. Only meaningful with blocking=False."""
        return self._core.in_progress()

    @property
    def async_error(self) -> TheseusError | None:
        """The error that failed this communicator, such as the abnormal exit of a rank; otherwise None."""
        return self._core.async_error()

    def set_timeout(self, seconds: float | None) -> None:
        """Make later calls raise Timeout after this many seconds (None: never)."""
        self._core.set_timeout(0.0 if seconds is None else seconds)

    def bind_coflow(self, type: str | None) -> None:
        """Tag later requests with a coflow kind: "ep", "pp", "dp" or "param".

        None removes the tag. See `hermod.bind`.
        """
        self._core.bind_coflow(type)

    def explain(self, collective: Collective | str, count: int, dtype: Any = "float32", root: int = 0) -> Explanation:
        """Return the algorithm that a request would use, the other candidates, and the reasons."""
        found = self._core.explain(int(Collective.of(collective)), count, int(data_type(dtype)), root)
        candidates = tuple(Candidate(*each) for each in found["candidates"])
        return Explanation(found["chosen"], found["reason"], candidates, found["settled"], found["trials"])

    def context_state(self) -> dict[str, int] | None:
        """Return this rank's state in the job's context: ``installed`` (the agreed log position), ``epoch`` and more.

        Returns None if this communicator does not adapt (THESEUS_ADAPT=off, no agent, or a single rank).
        """
        return self._core.context_state()

    def describe_peers(self) -> list[str]:
        """Return one line per rank: its host, rails, process and the transport to it."""
        return self._core.describe_peers()

    def load_plan(self, plan: bytes | SupportsPlanBytes) -> LoadedPlan:
        """Load a plan (the bytes of a plan file, or a resccl.Plan) for use as `plan=` in later calls.

        All ranks must call it with the same plan. The lowest rank of each host verifies the whole plan before it can
        run. All ranks raise the same InvalidArgument if their plans differ, or if the plan is malformed, incorrect or
        made for another number of ranks.
        """
        file = bytes(plan) if isinstance(plan, (bytes, bytearray, memoryview)) else plan.to_bytes()
        number, name, collective, root, chunks, *facts, thread_blocks, connections = self._core.load_plan(file)
        in_place, out_of_place, any_count, scales = (bool(fact) for fact in facts)
        return LoadedPlan(
            self,
            number,
            name,
            Collective(collective),
            root,
            chunks,
            in_place=in_place,
            out_of_place=out_of_place,
            any_count=any_count,
            scales=scales,
            thread_blocks=thread_blocks,
            connections=connections,
        )

    def _number_of(self, plan: LoadedPlan) -> int:
        if plan.communicator is not self:
            raise InvalidArgument(f"plan {plan.name!r} was loaded by another communicator: load it on this one")
        return plan.id

    def premulsum(self, scalar: float, dtype: Any) -> PreMulSum:
        """Return a reduction that multiplies this rank's input by `scalar` and sums, for arrays of `dtype`."""
        return PreMulSum(self._core, data_type(dtype), scalar)

    # --- Collectives.

    def all_reduce(
        self,
        send: Any,
        recv: Any = None,
        op: ReduceOp = "sum",
        *,
        async_op: bool = False,
        plan: LoadedPlan | None = None,
        stream: Any = None,
    ) -> Work | None:
        """Reduce `send` of all ranks into `recv` of all ranks; without `recv`, in place."""
        return _wrap(
            self._core.all_reduce(send, recv, op, async_op, 0 if plan is None else self._number_of(plan), stream)
        )

    def reduce(
        self,
        send: Any,
        recv: Any = None,
        op: ReduceOp = "sum",
        root: int = 0,
        *,
        async_op: bool = False,
        plan: LoadedPlan | None = None,
        stream: Any = None,
    ) -> Work | None:
        """Reduce `send` of all ranks into the root's `recv`; without `recv`, in place. Only the root is written to."""
        return _wrap(
            self._core.reduce(send, recv, op, root, async_op, 0 if plan is None else self._number_of(plan), stream)
        )

    def broadcast(
        self, data: Any, root: int = 0, *, async_op: bool = False, plan: LoadedPlan | None = None, stream: Any = None
    ) -> Work | None:
        """Copy the root's `data` to all ranks' `data`."""
        return _wrap(self._core.broadcast(data, root, async_op, 0 if plan is None else self._number_of(plan), stream))

    def all_gather(
        self, send: Any, recv: Any, *, async_op: bool = False, plan: LoadedPlan | None = None, stream: Any = None
    ) -> Work | None:
        """Concatenate `send` of all ranks into every rank's `recv`.

        In place if `send` is this rank's part of `recv`.
        """
        return _wrap(self._core.all_gather(send, recv, async_op, 0 if plan is None else self._number_of(plan), stream))

    def reduce_scatter(
        self,
        send: Any,
        recv: Any,
        op: ReduceOp = "sum",
        *,
        async_op: bool = False,
        plan: LoadedPlan | None = None,
        stream: Any = None,
    ) -> Work | None:
        """Reduce `send` of all ranks and give each rank its part of the result in `recv`."""
        return _wrap(
            self._core.reduce_scatter(send, recv, op, async_op, 0 if plan is None else self._number_of(plan), stream)
        )

    def all_to_all(
        self, send: Any, recv: Any, *, async_op: bool = False, plan: LoadedPlan | None = None, stream: Any = None
    ) -> Work | None:
        """Send part i of `send` to rank i, and receive part i of `recv` from rank i."""
        return _wrap(self._core.all_to_all(send, recv, async_op, 0 if plan is None else self._number_of(plan), stream))

    def all_to_all_v(
        self,
        send: Any,
        send_counts: Sequence[int],
        recv: Any,
        recv_counts: Sequence[int],
        *,
        async_op: bool = False,
        stream: Any = None,
    ) -> Work | None:
        """Like all_to_all, with one element count per rank. The parts are contiguous and in rank order."""
        return _wrap(self._core.all_to_all_v(send, list(send_counts), recv, list(recv_counts), async_op, stream))

    def gather(
        self,
        send: Any,
        recv: Any = None,
        root: int = 0,
        *,
        async_op: bool = False,
        plan: LoadedPlan | None = None,
        stream: Any = None,
    ) -> Work | None:
        """Concatenate `send` of all ranks, by rank, in `recv` of the root; others may pass None."""
        return _wrap(
            self._core.gather(send, recv, root, async_op, 0 if plan is None else self._number_of(plan), stream)
        )

    def scatter(
        self,
        send: Any,
        recv: Any,
        root: int = 0,
        *,
        async_op: bool = False,
        plan: LoadedPlan | None = None,
        stream: Any = None,
    ) -> Work | None:
        """Give each rank, in `recv`, its part of the root's `send`; others may pass None for `send`."""
        return _wrap(
            self._core.scatter(send, recv, root, async_op, 0 if plan is None else self._number_of(plan), stream)
        )

    def send(self, data: Any, peer: int, *, async_op: bool = False, stream: Any = None) -> Work | None:
        """Send `data` to rank `peer`, which must call recv with the same size and type."""
        return _wrap(self._core.send(data, peer, async_op, stream))

    def recv(self, data: Any, peer: int, *, async_op: bool = False, stream: Any = None) -> Work | None:
        """Receive a message from rank `peer` into `data`."""
        return _wrap(self._core.recv(data, peer, async_op, stream))

    def barrier(self, *, async_op: bool = False) -> Work | None:
        """Wait until every rank has called it."""
        return _wrap(self._core.barrier(async_op))


def init_all(ranks: int, devices: Sequence[int] | None = None, *, host_memory: bool = False) -> list[Communicator]:
    """Create all `ranks` ranks of a communicator in this process. One thread can drive them inside `group()`.

    `devices` gives each rank's GPU (default: that of its first GPU array, or under THESEUS_DEVICE=cuda 0, 1, 2, ...).
    Ranks may share a GPU. For `host_memory`, see Communicator.init.
    """
    _check_placement("init_all", host_memory, names_gpu=devices is not None)
    return [Communicator(core) for core in _core.init_all(ranks, [] if devices is None else list(devices), host_memory)]


@contextlib.contextmanager
def group() -> Iterator[None]:
    """Queue this thread's calls, and run them together at the end of the outermost block.

    Sends and receives in one group never block each other, whatever their order. Raises the first error of the queued
    calls. If the block itself raises, the calls queued so far still run, because peers wait for them, and then the
    block's error propagates.

    Only the collectives of one communicator run in order. If other calls overlap in host memory that one of them
    writes, the later one raises InvalidArgument, and no call of the group runs.
    """
    _core.group_start()
    try:
        yield
    except BaseException:
        with contextlib.suppress(TheseusError):
            _core.group_end()
        raise
    _core.group_end()


def counters() -> dict[str, Any]:
    """Return this process's cumulative counters.

    ``collectives`` maps a collective's name to its ``requests``, ``bytes`` (of the larger buffer) and ``failures``;
    ``flows`` lists, for each peer host and rail that TCP data went to, ``bytes``, ``messages`` and
    ``backlogged_seconds``, the time during which data was waiting to be sent.
    """
    return _core.counters()
