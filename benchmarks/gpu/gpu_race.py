"""Our kernels against NCCL's with the same number of thread blocks, on real GPUs. One GPU is enough.

Ranks that share a GPU need NCCL 2.30.3 or newer. Their times show what a call costs the GPU, not what a link carries.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Sequence
from dataclasses import asdict
from statistics import median
from typing import Any

from benchmarks.gpu.gpu_check import look_at_gpus
from benchmarks.gpu.race import NCCL, OURS
from benchmarks.harness import describe, format_size, format_time, parse_size, parser, quartiles, table, write_json
from theseus_py import _core
from theseus_py.check.row import BAD, Row
from theseus_py.check.runner import Part, run_part

COLLECTIVES = ("all_reduce", "all_gather", "reduce_scatter", "broadcast", "alltoall")
SIZES = "8,4K,64K,512K,4M,32M,256M"
_BLOCKS, _BLOCKS_OF_A_GPU = 24, 96  # of a rank, and of all ranks that share a GPU
_TOLERANCE = 1.05


def arguments() -> argparse.Namespace:
    """The command line."""
    made = parser(__doc__)
    made.add_argument("--ranks", type=int, nargs="+", default=[2, 4, 8], help="they take the GPUs in turn")
    made.add_argument("--collectives", nargs="+", choices=COLLECTIVES, default=COLLECTIVES)
    made.add_argument("--sizes", default=SIZES, help="of the larger buffer")
    made.add_argument("--modes", nargs="+", choices=["eager", "graph"], default=["eager", "graph"])
    made.add_argument("--blocks", type=int, help=f"of a rank: by default {_BLOCKS}, or fewer so that all ranks fit")
    made.add_argument("--rounds", type=int, default=7)
    made.add_argument("--nccl", metavar="LIBRARY", help="by default the one that a job would get; empty: none")
    made.add_argument("--seconds", type=float, default=120, help="after which a number of ranks has failed")
    return made.parse_args()


def race(given: argparse.Namespace, ranks: int, blocks: int) -> list[Row]:
    """Returns the rows of one number of ranks."""
    sizes = [parse_size(each) for each in given.sizes.split(",")]
    values = {"ranks": ranks, "collectives": given.collectives, "sizes": sizes[:: 3 if given.quick else 1]}
    values |= {"rounds": given.rounds, "modes": given.modes}
    values["nccl"] = _core.find_nccl()[0] if given.nccl is None else given.nccl
    settings = {
        "THESEUS_DEVICE": "cuda",
        "CUDA_DEVICE_MAX_CONNECTIONS": "32",
        "NCCL_MULTI_RANK_GPU_ENABLE": "1",
        "NCCL_RUNTIME_CONNECT": "0",  # one thread calls the ranks in turn, so no call may wait for another rank
        "NCCL_MAX_CTAS": str(blocks),
    }
    rows: list[Row] = []
    run_part(
        Part("race", "benchmarks.gpu.race", "measure", given.seconds, values, settings), given.seconds, rows.append
    )
    return rows


def ratios(cell: dict[str, Any], figure: str) -> list[float]:
    """Our time over NCCL's, in each round."""
    times = cell["times"]
    return [a / b for a, b in zip(times[OURS][figure], times[NCCL][figure], strict=True)] if NCCL in times else []


def line_of(cell: dict[str, Any], blocks: int) -> list[str]:
    """A row of the table."""
    times, of_gpu = cell["times"], ratios(cell, "gpu")

    def shown(figure: str) -> list[str]:
        return [format_time(median(times[name][figure])) if name in times else "" for name in (NCCL, OURS)]

    spread = quartiles(of_gpu)
    return [
        f"{cell['collective']} {format_size(cell['size'])} {cell['mode']}",
        *shown("gpu"),
        f"{median(of_gpu):.2f}" if of_gpu else "",
        "{:.2f}-{:.2f}".format(*spread) if spread else "",
        f"{cell['size'] / median(times[OURS]['gpu']) / blocks / 1e9:.1f}",
        *(shown("host") if cell["mode"] == "eager" else ["", ""]),
    ]


def show(rows: Sequence[Row], ranks: int, blocks: int) -> bool:
    """Prints the rows of one number of ranks. Returns whether all are right, and none is behind NCCL."""
    cells = [row.values for row in rows if "times" in row.values]
    headers = [f"{ranks} ranks of {blocks} TBs", NCCL, OURS, "ratio", "spread", "GB/s a TB", "host: NCCL", "host: ours"]
    print(table(headers, [line_of(cell, blocks) for cell in cells]))
    for row in rows:
        if row.verdict == BAD:
            print(f"failed: {row.in_words()}")
        elif "start" in row.values:
            memory = row.values["memory"] / 2**20
            print(f"{row.part}: first sum after {format_time(row.values['start'])}, {memory:.0f} MiB a rank")
    found = [median(each) for cell in cells if (each := ratios(cell, "gpu"))]
    behind = sum(each > _TOLERANCE for each in found)
    if found:
        mean = math.exp(sum(map(math.log, found)) / len(found))
        print(f"geometric mean {mean:.2f}, worst {max(found):.2f}; {behind} of {len(found)} are over 5 % behind\n")
    return not behind and all(row.verdict != BAD for row in rows)


def main() -> int:
    """Runs each number of ranks in a process of its own."""
    given = arguments()
    if (found := look_at_gpus("cuda")) is None:
        return int(given.check)
    results, is_met = {}, True
    for ranks in given.ranks:
        blocks = given.blocks or min(_BLOCKS, _BLOCKS_OF_A_GPU // math.ceil(ranks / len(found["gpus"])))
        rows = race(given, ranks, blocks)
        is_met &= show(rows, ranks, blocks)
        results[ranks] = {"blocks": blocks, "rows": [asdict(row) for row in rows]}
    write_json(given.json, {"machine": describe(), **found, "ranks": results})
    return int(given.check and not is_met)


if __name__ == "__main__":
    sys.exit(main())
