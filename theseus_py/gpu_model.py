"""The cost model for GPUs: the predicted time of a kernel, from its structure and published constants.

Its figures are modelled, not measured. The fields below are those of csrc/select/cost/kernel_time.h.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from theseus_py import _core
from theseus_py.dtypes import Collective


class Gpus(NamedTuple):
    """The GPUs of a communicator.

    link_rate: nominal bytes a second of all links of one; 0: the generation's
    nic_rate: the same of a NIC; 0: 400 Gbit/s
    """

    sm: int = 90
    nvlink: bool = True
    max_blocks: int = 24
    link_rate: float = 0
    nic_rate: float = 0

    @staticmethod
    def named(name: str, sm: int) -> Gpus:
        """Return what a communicator assumes of GPUs that the driver describes so."""
        return Gpus(sm, _core.has_nvlink(name, sm))


class Code(NamedTuple):
    """What the machine code of one protocol does: loads in flight, dependent loads and system fences."""

    ll: bool = False
    threads: int = 512
    unroll: int = 1
    sources_at_once: int = 1
    moves_at_once: int = 1
    entry_loads: int = 0
    step_loads: int = 0
    move_loads: int = 0
    send_fences: int = 0
    receive_fences: int = 0


class Move(NamedTuple):
    """Combines `size` bytes of each source (buffers, slots, peer_buffers), and writes them to each destination."""

    size: float
    buffers: int = 0
    slots: int = 0
    peer_buffers: int = 0
    copies: int = 0
    sends: int = 0
    times: float = 1


class Step(NamedTuple):
    """Moves between two barriers. `awaits`: they need what peers send in the step before, if `remote` from afar."""

    moves: Sequence[Move]
    awaits: bool = False
    times: float = 1
    remote: bool = False


class Kernel(NamedTuple):
    """The steps of the slowest thread block for one micro-batch, and what all thread blocks put on the links."""

    code: Code
    steps: Sequence[Step]
    blocks: float = 1
    batches: float = 1
    relays: float = 0
    link_bytes: float = 0
    crossing_bytes: float = 0
    in_graph: bool = False
    nic_bytes: float = 0
    proxy_messages: float = 0
    remote_relays: float = 0


class Time(NamedTuple):
    """Seconds of a kernel, also if its thread blocks stay in step; and of one micro-batch, on a block and the links."""

    seconds: float
    lockstep_seconds: float
    block_seconds: float
    link_seconds: float


class Prediction(NamedTuple):
    """The model of a real plan.

    busiest_over_mean: of the bytes that the thread blocks read and write
    hops, remote_hops: the most messages of a micro-batch that wait for each other, and the most such between hosts
    """

    algorithm: str
    kernel: Kernel
    time: Time
    busiest_over_mean: float
    hops: int
    remote_hops: int


class Footprint(NamedTuple):
    """What one rank's part of a plan takes for a call.

    connections: to other hosts
    gpu_bytes, pinned_bytes: with GPUDirect RDMA, which takes the most of both
    """

    blocks: int
    busiest_over_mean: float
    connections: int
    gpu_bytes: int
    pinned_bytes: int


H100 = Gpus()

#: GPUs on boards with NVLink, and as cards on PCIe.
NAMED = {
    "v100": Gpus(70),
    "a100": Gpus(80),
    "h100": H100,
    "b200": Gpus(100),
    "a100-pcie": Gpus(80, nvlink=False),
    "h100-pcie": Gpus(90, nvlink=False),
}
_ONE_BLOCK = (Collective.ALL_REDUCE, Collective.BROADCAST, Collective.REDUCE)


def kernel_time(kernel: Kernel, gpus: Gpus = H100) -> Time:
    """Return the predicted time of a kernel."""
    return Time(*_core.gpu_kernel_time(kernel, gpus))


def _count_of(collective: Collective, size: int, ranks: int, element: int) -> int:
    return size // element // (1 if collective in _ONE_BLOCK else ranks)


def _algorithm_for(
    collective: Collective, size: int, ranks: int, hosts: int, gpus: Gpus, slow: Mapping[int, int] | None
) -> str:
    if slow:
        return "rail_rings:slow=" + ",".join(f"{rank:x}:{percent}" for rank, percent in slow.items())
    return _core.explain(int(collective), size, ranks, hosts, ranks // hosts if hosts > 1 else 1, "", gpus)["chosen"]


def predict(
    collective: str,
    size: int,
    ranks: int,
    gpus: Gpus = H100,
    algorithm: str = "",
    element: int = 4,
    *,
    hosts: int = 1,
    slow: Mapping[int, int] | None = None,
) -> Prediction:
    """Compile a built-in algorithm for GPUs with a NIC each, and apply the model to its plan.

    size: bytes of the larger buffer, as in `theseus perf`
    algorithm: by default the one that a job would choose, or heal by
    slow: for some ranks, the percentage of its speed that their NIC has left
    """
    number = Collective.of(collective)
    if not 1 <= ranks <= 128:
        raise ValueError(f"the model takes 1 to 128 GPUs, not {ranks}")
    algorithm = algorithm or _algorithm_for(number, size, ranks, hosts, gpus, slow)
    call = (algorithm, int(number), ranks, _count_of(number, size, ranks, element), element, gpus)
    (code, steps, *rest), ratio, *hops = _core.gpu_plan_model(*call, hosts, dict(slow or {}))
    kernel = Kernel(Code(*code), [Step([Move(*move) for move in moves], *more) for moves, *more in steps], *rest)
    return Prediction(algorithm, kernel, kernel_time(kernel, gpus), ratio, *hops)


def footprint(
    collective: str, size: int, ranks: int, hosts: int, rank: int = 0, slow: Mapping[int, int] | None = None
) -> Footprint:
    """Compile one rank's part of the plan that H100s with a NIC each would run, and count what it takes."""
    number = Collective.of(collective)
    algorithm = _algorithm_for(number, size, ranks, hosts, H100, slow)
    count = _count_of(number, size, ranks, 4)
    return Footprint(*_core.gpu_plan_footprint(algorithm, int(number), ranks, count, 4, H100, hosts, rank))
