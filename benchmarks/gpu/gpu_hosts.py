"""A MODEL and counts, not a measurement: our plans for GPUs on several hosts. Needs no GPU.

It first judges the cost model on published results of NCCL, and then applies it to the plans of 4 x 8 H100 with a NIC
of 400 Gbit/s each. It compiles single ranks of up to 256 such hosts, and counts what their plans take. Last, it
compares our plans with NCCL's on the testbed of the Theseus paper.
"""

from __future__ import annotations

import sys

from benchmarks.gpu import steady_gains
from benchmarks.gpu.gpu_model import COLLECTIVES, LARGE, MOST_BLOCKS, MOST_IMBALANCE, bus_rate
from benchmarks.gpu.host_references import GBIT, PUBLISHED, Cluster
from benchmarks.gpu.references import MIB
from benchmarks.harness import Result, finish, format_size, parser, table
from theseus_py import gpu_model

MOST_ERROR, LEAST_FIGURES = 20, 6  # per cent, for so many
LEAST_OF_NCCL, MOST_HEALED = 0.95, 1.25
MOST_GPU_MIB, MOST_PINNED_MIB = 512, 256
H100S = Cluster("4 x 8 H100, 8 x 400G", "", 4, 8, 8, 400 * GBIT, 90)
SHORT = 64 * MIB
SLOW_RANK = 9
SLOW = {SLOW_RANK: 10}


def nccl_seconds(cluster: Cluster, collective: str, size: int) -> float:
    """Return the modelled time of NCCL's ring."""
    return gpu_model.kernel_time(cluster.nccl(collective, size), cluster.machine).seconds


def judge_model() -> list[Result]:
    """Print the published figures beside the model's."""
    rows, errors = [], []
    for cluster, collective, size, published in PUBLISHED:
        modelled = bus_rate(collective, size, cluster.ranks, nccl_seconds(cluster, collective, size))
        errors.append((modelled / published - 1) * 100)
        figures = [f"{published:.3g}", f"{modelled:.3g}", f"{errors[-1]:+.0f} %"]
        rows.append([cluster.name, f"{collective} {format_size(size)}", *figures, cluster.source])
    print(table(["NCCL's ring on", "", "published GB/s", "modelled", "error", "source"], rows) + "\n")
    near = sum(abs(error) <= MOST_ERROR for error in errors)
    short = [abs(error) <= MOST_ERROR for error, row in zip(errors, PUBLISHED, strict=True) if row[2] <= SHORT]
    print(
        "Large calls mostly show the NICs' rate, an input. "
        f"Up to {format_size(SHORT)}, {sum(short)} of {len(short)} are near.\n"
    )
    return [
        Result(
            f"of {len(errors)} published figures, within {MOST_ERROR} %", near, LEAST_FIGURES, "figures", at_least=True
        )
    ]


def model_plans() -> list[Result]:
    """Print the modelled bus bandwidths of NCCL's ring and of our plans."""
    rows, results = [], []
    for collective in COLLECTIVES:
        for size in (16 * MIB, 128 * MIB, LARGE):
            theirs = nccl_seconds(H100S, collective, size)
            healthy, healed = (
                gpu_model.predict(collective, size, H100S.ranks, hosts=H100S.hosts, slow=slow) for slow in ({}, SLOW)
            )
            unhealed = gpu_model.predict(
                collective, size, H100S.ranks, algorithm=healthy.algorithm, hosts=H100S.hosts, slow=SLOW
            )
            times = (
                theirs,
                healthy.time.seconds,
                healthy.time.lockstep_seconds,
                unhealed.time.seconds,
                healed.time.seconds,
            )
            name = f"{collective} {format_size(size)}"
            rows.append(
                [name, healthy.algorithm, *(f"{bus_rate(collective, size, H100S.ranks, t):.3g}" for t in times)]
            )
        results += [
            Result(f"modelled {name}, healthy", theirs / healthy.time.seconds, LEAST_OF_NCCL, "of NCCL", at_least=True),
            Result(f"modelled {name}, healed", healed.time.seconds / healthy.time.seconds, MOST_HEALED, "x healthy"),
        ]
    print(
        table([H100S.name, "plan", "NCCL's ring, GB/s", "ours", "in lockstep", "a NIC at a tenth", "healed"], rows)
        + "\n"
    )
    return results


def row_of(name: str, part: gpu_model.Footprint) -> list[str]:
    """Return the cells of a footprint."""
    sizes = (f"{each / MIB:.0f}" for each in (part.gpu_bytes, part.pinned_bytes))
    return [name, str(part.blocks), f"{part.busiest_over_mean:.2f}", str(part.connections), *sizes]


def count_plans(host_counts: list[int]) -> list[Result]:
    """Print the most that the three collectives take, on the slow NIC's rank and its neighbours."""
    rows, everywhere = [], []
    for hosts in host_counts:
        for state, slow in (("healthy", {}), ("healed", SLOW)):
            ranks = (SLOW_RANK - 8, SLOW_RANK - 7, SLOW_RANK, SLOW_RANK + 1)
            parts = [
                gpu_model.footprint(each, LARGE, 8 * hosts, hosts, rank, slow) for each in COLLECTIVES for rank in ranks
            ]
            most = gpu_model.Footprint._make(map(max, zip(*parts, strict=True)))
            everywhere.append(most)
            rows.append(row_of(f"{hosts} x 8, {state}", most))
        part = gpu_model.footprint("AllToAll", LARGE, 8 * hosts, hosts) if hosts <= 16 else None
        rows += [row_of(f"{hosts} x 8, AllToAll (no target)", part)] if part else []
    print(table([f"{format_size(LARGE)} on", "TBs", "busiest TB", "connections", "GPU MiB", "pinned MiB"], rows) + "\n")
    most = gpu_model.Footprint._make(map(max, zip(*everywhere, strict=True)))
    return [
        Result("thread blocks", most.blocks, MOST_BLOCKS, "TBs"),
        Result("bytes of the busiest TB", most.busiest_over_mean, MOST_IMBALANCE, "x mean"),
        Result("GPU memory of a rank", most.gpu_bytes / MIB, MOST_GPU_MIB, "MiB"),
        Result("pinned memory of a rank", most.pinned_bytes / MIB, MOST_PINNED_MIB, "MiB"),
    ]


def main() -> int:
    """Entry point: 0, or 1 if --check and a target is missed."""
    given = parser(__doc__).parse_args()
    print("All figures are modelled or counted. None of our kernels has run on a GPU.\n")
    hosts = [2, 4, 256] if given.quick else [2, 3, 4, 8, 10, 16, 32, 64, 128, 256]
    return finish(
        given, {"modelled": True}, judge_model() + model_plans() + count_plans(hosts) + steady_gains.compare()
    )


if __name__ == "__main__":
    sys.exit(main())
