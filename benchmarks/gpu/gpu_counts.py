"""Counts, not times: what our kernels and those of NVIDIA's NCCL execute between hosts, on one PTX runner.

Needs what `make test-real-nccl` installs, and no GPU. Both libraries get the same number of thread blocks, and a size
that fills their default slots. Instructions are those of PTX for sm_90, counted once for a warp, without the turns of
loops that only wait. Fences include releases, but not the acquires with which our kernels poll. Bytes include slots in
pinned memory. Results are checked.

--paper counts the calls of the Theseus paper's stable conditions instead, with NCCL on the protocol that it would
choose on that testbed. One thread block runs its share of the call, and its counts are multiplied by their number.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.gpu import steady_gains
from benchmarks.gpu.gpu_model import COLLECTIVES
from benchmarks.gpu.references import MIB
from benchmarks.harness import Result, finish, format_size, parser, table
from benchmarks.rigs import jobs, ptx_compiler
from benchmarks.rigs.machine import topology
from benchmarks.rigs.real_nccl import SIMPLE, lacking, release
from theseus_py import _core

SHAPES = {"2x8": (2, 8), "4x4": (4, 4), "2x2": (2, 2), "1x2": (1, 2), "4x8": (4, 8)}
COUNTS = ("instructions", "system fences", "bytes of GPU memory")
CHUNK = 2 * MIB  # what NCCL's ring moves in one hop
SMALL = (4 << 10, 64 << 10, MIB)
THREADS = 512  # of our thread blocks on a GPU
MOST_OF_INTERPRETER = 0.83
KERNELS = {"NCCL": "nccl", "generated": "theseus_plan", "interpreted": "theseus_interpret"}
ONE_BLOCK = {"NCCL_MIN_NCHANNELS": "1", "NCCL_MAX_NCHANNELS": "1", "NCCL_MAX_CTAS": "1"}
NCCL_RING = {**SIMPLE, "NCCL_ALGO": "Ring", "NCCL_BUFFSIZE": str(4 * MIB)}

Call = tuple[str, int]


def count(
    kernels: str, shape: str, calls: list[Call], folder: Path, forced: dict[str, str] | None = None
) -> dict[Call, NDArray[np.float64]]:
    """Return the sums of all ranks' counts."""
    hosts, per_host = SHAPES[shape]
    (folder / "topology.xml").write_text(topology(gpus=per_host))
    settings = {"FAKE_GPUS": str(per_host), "NCCL_TOPO_FILE": str(folder / "topology.xml")}
    if kernels == "NCCL":
        settings |= NCCL_RING
    else:
        settings |= ptx_compiler.install(folder, _core.KernelCompiler().path, 90, threads=THREADS)
        settings |= {"THESEUS_DEVICE": "cuda", "THESEUS_KERNELS": kernels, "THESEUS_TUNE": "off"}
    by_rank = jobs.run(
        release(),
        jobs.ALONE if kernels == "NCCL" else "cuda",
        "benchmarks.rigs.loops.counted",
        hosts * per_host,
        hosts,
        settings | ONE_BLOCK | (forced or {}),
        limit=1800,
        calls=calls,
        kernel=KERNELS[kernels],
    )
    return dict(zip(calls, np.sum(by_rank, axis=0, dtype=float), strict=True))


def compare(shape: str, folder: Path) -> list[Result]:
    """Print the counts of one shape, for each MiB of a rank's buffer."""
    ranks = int(np.prod(SHAPES[shape]))
    large = [(collective, CHUNK * ranks) for collective in COLLECTIVES]
    small = [(collective, size) for collective in COLLECTIVES for size in SMALL]
    calls = {"NCCL": large, "generated": small + large, "interpreted": small + large}
    counts = {kernels: count(kernels, shape, calls[kernels], folder) for kernels in KERNELS}
    rows = [
        [f"{name} {format_size(size)}", kernels, *(f"{each:.4g}" for each in found[name, size] / ranks / size * MIB)]
        for name, size in large + small
        for kernels, found in counts.items()
        if (name, size) in found
    ]
    print(table([f"{shape}, for a MiB", "kernel", *COUNTS], rows) + "\n")
    results = [
        Result(f"{shape} {call[0]}, {what}", ratio, 1, "of NCCL")
        for call in large
        for what, ratio in zip(COUNTS, counts["generated"][call] / counts["NCCL"][call], strict=True)
    ]
    worst = max(counts["generated"][call][0] / counts["interpreted"][call][0] for call in small)
    return [*results, Result(f"{shape}, up to 1 MiB, instructions", worst, MOST_OF_INTERPRETER, "of the interpreter")]


def compare_paper_calls(shape: str, folder: Path) -> list[Result]:
    """Print the counts of a mean rank for each of the paper's calls."""
    cluster = steady_gains.testbed(*SHAPES[shape])

    def of_a_rank(kernels: str, call: Call, blocks: float, forced: dict[str, str]) -> NDArray[np.float64]:
        unit = 128 * cluster.ranks
        share = (call[0], round(call[1] / blocks / unit) * unit)
        return count(kernels, shape, [share], folder, forced)[share] * blocks / cluster.ranks

    rows, results = [], []
    for collective in steady_gains.COLLECTIVES:
        call = (collective, steady_gains.size_of(collective, cluster))
        found = steady_gains.Comparison.of(cluster, *call)
        ours = of_a_rank("interpreted", call, found.ours.kernel.blocks, {"THESEUS_ALGO": found.ours.algorithm})
        theirs = of_a_rank("NCCL", call, cluster.channels, {"NCCL_PROTO": found.protocol.name})
        for name, counts in ((f"NCCL, {found.protocol.name}", theirs), (f"interpreted, {found.ours.algorithm}", ours)):
            rows.append([collective, name, *(f"{each:.4g}" for each in counts)])
        results.append(Result(f"{shape} {collective}, instructions", ours[0] / theirs[0], None, "of NCCL"))
    print(table([f"{shape}, for a rank", "kernel", *COUNTS], rows) + "\n")
    return results


def main() -> int:
    """Entry point: 0, or 1 if --check and a target is missed."""
    options = parser(__doc__)
    options.add_argument("--shapes", nargs="+", choices=SHAPES, help="hosts x GPUs; default: 2x8 4x4, with --quick 2x2")
    options.add_argument("--paper", action="store_true", help="the paper's calls, by default on its shapes")
    given = options.parse_args()
    if reason := lacking():
        options.exit(2, reason + "\n")
    with tempfile.TemporaryDirectory() as folder:
        usual = ["1x2", "2x8", "4x8"] if given.paper else ["2x8", "4x4"]
        shapes = given.shapes or (["2x2"] if given.quick else usual)
        of_shape = compare_paper_calls if given.paper else compare
        results = [result for shape in shapes for result in of_shape(shape, Path(folder))]
    return finish(given, {"emulated": True}, results)


if __name__ == "__main__":
    sys.exit(main())
