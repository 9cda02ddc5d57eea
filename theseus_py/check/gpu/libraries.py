"""Times the same checked collectives through NCCL's C API, on the real NCCL or on Theseus's libnccl.so.2."""

from __future__ import annotations

from collections.abc import Iterator

from theseus_common.units import format_size
from theseus_py.check.gpu.collectives import words_of
from theseus_py.check.gpu.data import Case
from theseus_py.check.gpu.world import Buffers, NcclWorld
from theseus_py.check.row import BAD, Row
from theseus_py.drop_in import library_path

_COLLECTIVES = ("all_reduce", "all_gather", "reduce_scatter")
_SIZES = (16 << 10, 256 << 10, 4 << 20, 64 << 20, 256 << 20)
# The next size would take 16 times as long, and show no higher bandwidth.
_LAST_SECONDS = 0.025
_TIMED_SECONDS = 0.2


def measure(ordinal: int, is_ours: bool) -> Iterator[Row]:
    """One rank of all GPUs. The first yields a row for each collective and size, and the others only wrong results."""
    world = NcclWorld([ordinal], str(library_path()) if is_ours else "", is_seated=True)
    for size in _SIZES:
        cases = [Case(name, world.ranks, max(size // 4 // world.ranks, 1) * world.ranks) for name in _COLLECTIVES]
        buffers, longest = Buffers(world, cases, world.first_rank), 0.0
        for case in cases:
            seconds = buffers.seconds(case, _TIMED_SECONDS, world.longest)
            what, longest = f"{case.collective} {format_size(size)}", max(longest, seconds)
            if wrong := buffers.wrong(case):
                yield Row("libraries", what, BAD, note=f"{what} has {wrong} wrong elements")
            elif world.first_rank == 0:
                values = {"collective": case.collective, "bytes": size, "seconds": seconds}
                yield Row("libraries", what, measured=words_of(seconds, case), values=values)
        if longest > _LAST_SECONDS and size > _SIZES[0]:
            break
    world.destroy()
