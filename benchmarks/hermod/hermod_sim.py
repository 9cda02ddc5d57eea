"""Hermod in simulation: four MoE models on 1,024 to 8,192 GPUs with cards of 40 to 400 Gb/s.

Iteration times under fair sharing (what Megatron has), EP over DP (Lina), DP by layer (ByteScheduler), Hermod's key,
and its order by types alone, which is the default. The batch stays as the cluster grows, so that a replica has
fewer micro-batches. Then two jobs on shared cards, with LEVELLER between them and Hermod inside them.

The paper gives neither layouts nor batches nor sequence lengths, so its figures cannot be had again; all parameters
here are printed.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from benchmarks.hermod.hermod_stack import stacked
from hermod.graph.build import build
from hermod.graph.builtin import builtin_model
from hermod.graph.model import Gpu, Layout
from hermod.sim import BY_TYPE, FAIR, POLICIES, Fabric, simulate

MOST_SECONDS = 120.0
GPUS, GBPS = 8192, 100.0
SIZES, RATES = (1024, 2048, 4096), (40.0, 200.0, 400.0)  # beside the two above
#: What a replica looks like, and its micro-batches on 8,192 GPUs.
JOBS: Mapping[str, Layout] = {
    "qwen1.5-moe-a2.7b": Layout(pp=4, ep=16, zero=2, micro_batches=8),
    "qwen3-30b-a3b": Layout(pp=4, ep=32, zero=2, micro_batches=8),
    "mixtral-8x7b": Layout(pp=4, ep=8, tp=2, zero=2, micro_batches=8),
    "deepseek-v3": Layout(pp=16, ep=64, zero=2, micro_batches=16),
}


@dataclass(frozen=True)
class Point:
    """One job on one cluster: iteration seconds by policy, shares of waiting under Hermod, and what it took to find."""

    model: str
    gpus: int
    gbps: float
    schedule: str
    micro_batches: int
    iteration: dict[str, float]
    waits: dict[str, dict[str, float]]
    slowest: float  # processor seconds of one policy's run, with the building of the graph

    def gain(self, policy: str) -> float:
        """How much faster than fair sharing."""
        return self.iteration[FAIR.name] / self.iteration[policy]


def layout_of(model: str, gpus: int, overlap: bool) -> Layout:
    """The same batch on another number of GPUs."""
    known = asdict(JOBS[model])
    replica = known["pp"] * known["ep"] * known["tp"]
    return Layout(
        **{
            **known,
            "dp": gpus // replica,
            "micro_batches": known["micro_batches"] * GPUS // gpus,
            "overlap": overlap,
        }
    )


def measure(model: str, gpus: int, gbps: float, overlap: bool = False) -> Point:
    """Simulates two iterations under every policy, and takes the second."""
    began = time.process_time()
    layout = layout_of(model, gpus, overlap)
    graph = build(builtin_model(model), layout, iterations=2, representatives=True)
    building = time.process_time() - began
    iteration, waits, slowest = {}, {}, 0.0
    for policy in POLICIES:
        began = time.process_time()
        outcome = simulate(graph, Fabric(gbps * 1e9 / 8), policy)
        slowest = max(slowest, building + time.process_time() - began)
        iteration[policy.name], waits[policy.name] = outcome.iteration, outcome.waits()
    schedule = "overlapped" if overlap else "1F1B"
    return Point(model, gpus, gbps, schedule, layout.micro_batches, iteration, waits, slowest)


def points(quick: bool) -> Iterable[Point]:
    """The common point in both schedules, then other sizes and rates."""
    for model in JOBS:
        yield measure(model, GPUS, GBPS)
        if quick:
            continue
        yield measure(model, GPUS, GBPS, overlap=True)
        for gpus in SIZES:
            yield measure(model, gpus, GBPS)
        for gbps in RATES:
            yield measure(model, GPUS, gbps)


def rows_of(found: Sequence[Point]) -> list[list[str]]:
    """Fair sharing's time, and how much faster the others are."""
    return [
        [
            each.model,
            f"{each.gpus:,}",
            f"{each.gbps:g}",
            each.schedule,
            str(each.micro_batches),
            f"{each.iteration[FAIR.name] * 1e3:,.0f}",
            *(f"{each.gain(policy.name):.3f}" for policy in POLICIES[1:]),
            f"{each.slowest:.1f}",
        ]
        for each in found
    ]


def parameters() -> str:
    """Everything that the times follow from."""
    gpu = Gpu()
    lines = [
        f"{gpu.name}: {gpu.peak_flops / 1e12:g} TFLOP/s, of which {100 * gpu.efficiency:g} % are reached; 8 a server,"
        " each with a card of its own.",
        "Fat tree of full bisection, packets over all ways; what shares a card does so flow by flow.",
        "bf16 on the wire, ZeRO-2, 1F1B (overlapped: a forward and a backward pass take turns).",
    ]
    for model, layout in JOBS.items():
        replicas = GPUS // (layout.pp * layout.tp)
        sequences = replicas * layout.micro_batches * layout.micro_batch_size
        lines.append(
            f"{model}: pp {layout.pp}, ep {layout.ep}, tp {layout.tp}; {sequences:,} sequences of {layout.sequence:,}"
            f" tokens an iteration, {layout.micro_batch_size} a micro-batch"
        )
    return "\n".join(lines)


def draw(file: Path, found: Sequence[Point]) -> None:
    """How much faster than fair sharing, over cluster size and over link rate; a column a model."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    plain = [each for each in found if each.schedule == "1F1B"]
    figure, axes = pyplot.subplots(2, len(JOBS), figsize=(3.2 * len(JOBS), 6), sharey="row", squeeze=False)
    for column, model in enumerate(JOBS):
        mine = [each for each in plain if each.model == model]
        by_size = sorted((each for each in mine if each.gbps == GBPS), key=lambda each: each.gpus)
        by_rate = sorted((each for each in mine if each.gpus == GPUS), key=lambda each: each.gbps)
        curves: list[tuple[list[Point], list[float]]] = [
            (by_size, [each.gpus for each in by_size]),
            (by_rate, [each.gbps for each in by_rate]),
        ]
        for row, (chosen, places) in enumerate(curves):
            axis = axes[row][column]
            for policy in POLICIES:
                axis.plot(places, [each.gain(policy.name) for each in chosen], marker="o", ms=4, label=policy.name)
            axis.set_xscale("log", base=2)
            axis.set_xticks(places, [f"{place:,g}" for place in places], fontsize=8)
            axis.minorticks_off()
            axis.tick_params(axis="y", labelsize=8)
            axis.grid(alpha=0.3)
            axis.set_xlabel(f"GPUs, {GBPS:g} Gb/s" if row == 0 else f"Gb/s of a card, {GPUS:,} GPUs", fontsize=8)
        axes[0][column].set_title(model, fontsize=10)
    for row in axes:
        row[0].set_ylabel("times as fast as fair share", fontsize=8)
    handles, labels = axes[0][0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="lower center", ncols=len(POLICIES), fontsize=8, frameon=False)
    figure.tight_layout(rect=(0, 0.05, 1, 1))
    figure.savefig(file, dpi=130)


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed."""
    made = parser(__doc__)
    made.add_argument("--png", type=Path, metavar="FILE", help="also draw it")
    given = made.parse_args()
    machine = describe()
    print(in_words(machine) + "\n" + parameters() + "\n", flush=True)
    found = []
    for each in points(given.quick):
        found.append(each)
        print(f"{each.model}, {each.gpus:,} GPUs, {each.gbps:g} Gb/s: {each.slowest:.1f} s a run", flush=True)
    heads = ["", "GPUs", "Gb/s", "schedule", "micro-batches", "fair share (ms)", *(each.name for each in POLICIES[1:])]
    print("\n" + table([*heads, "run (s)"], rows_of(found)) + "\n")
    if given.png is not None:
        draw(given.png, found)
    shares = stacked(iterations=4 if given.quick else 12)
    print("Two jobs on the same cards: progress R, of a job alone 1")
    print(table(["", "R", "lowest R"], [[*each.row()] for each in shares]) + "\n")
    large = [each.slowest for each in found if each.gpus == GPUS]
    results = [Result(f"{GPUS:,} GPUs: an iteration under one order, the slowest", max(large), MOST_SECONDS, "s")]
    worst = min(each.gain(BY_TYPE.name) for each in found)
    results.append(Result(f"{BY_TYPE.name}: speed over fair share, the worst", worst, 1.0, "x", at_least=True))
    both, others = shares[-1].least, max(each.least for each in shares[:-1])
    results.append(Result("lowest R with both over the best with one or none", both / others, 1.0, "x", at_least=True))
    return finish(given, machine, results, points=[asdict(each) for each in found], stacked=[asdict(s) for s in shares])


if __name__ == "__main__":
    sys.exit(main())
