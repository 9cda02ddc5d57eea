"""A mixture-of-experts model trained over a virtual cluster, with and without Hermod's order of coflows.

Eight ranks on hosts of their own, two pipeline stages x two replicas x two ranks of experts, train a small transformer
with PyTorch on Theseus: 1F1B over micro-batches, all-to-alls in both passes, activations sent from stage to stage, and
sharded gradients and parameters (ZeRO) that move while the next computation runs. Losses are real. A sleep stands for
the time that a GPU would compute, and zeros fill what is sent up to sizes in proportion to a large model's; what the
network takes is real.

The same iterations run under each order in turns, from the same weights, and their losses must be equal to the bit:

- fair share: nothing is tagged, and congestion control divides the links;
- EP over DP: expert traffic of backward passes goes first, which is what Lina does;
- Hermod: every coflow has its place, by the whole key of the paper;
- Hermod by type: the same, but what holds up a computation shares. This is the default of tagged jobs.

Beside the iteration stands what hermod.sim predicts for this very graph.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from benchmarks.healing.nic_job import NicJob
from benchmarks.hermod.moe_graph import graph
from benchmarks.hermod.moe_plan import Plan
from hermod.sim import BY_TYPE, FAIR, HERMOD, LINA, Fabric, simulate
from theseus_py.testbed import Shape, missing

RANK = Path(__file__).with_name("moe_rank.py")
ORDERS = {"fair": FAIR, "lina": LINA, "type": BY_TYPE, "hermod": HERMOD}
OURS = "type"  # the default of tagged jobs
KINDS = ("ep", "pp", "dp", "bubble")
SETTINGS = {"THESEUS_SPIN": "0", "THESEUS_ADAPT": "off", "THESEUS_AGENT": "off"}
# Of a NIC's rate, what TCP leaves for data.
GOODPUT = 1448 / 1514
# What the kernel hands to a NIC at once. The first byte of a coflow finds half of one on its way, in the mean.
PACKET = 64 << 10
# At least so much faster than fair share where data-parallel traffic meets every micro-batch's (ZeRO-2). Where it meets
# the last one's alone (ZeRO-1), and against EP over DP, level is what is asked.
GAIN, LEVEL, NEAR = 1.1, 0.98, 0.10


@dataclass
class Runs:
    """What came of one order: seconds of iterations, shares of the time that ranks wait, losses and weights."""

    seconds: list[float] = field(default_factory=list)
    waits: list[dict[str, float]] = field(default_factory=list)
    outcomes: list[str] = field(default_factory=list)
    loss: tuple[float, float] = (0.0, 0.0)
    processor: list[float] = field(default_factory=list)  # seconds of an iteration, over all ranks
    late: float = 0.0  # seconds of an iteration, at most, that real arithmetic took longer than the GPU would have

    def add(self, answers: Sequence[dict[str, Any]]) -> None:
        """Keeps one block, but for its first iteration, which follows no other, and its last, which none follows."""
        begins = answers[0]["begins"]
        self.seconds += [later - begin for begin, later in pairwise(begins[1:])]
        shares = []
        for each in answers:
            spent = each["begins"][-1] - each["begins"][1]
            shares.append({kind: sum(one.get(kind, 0.0) for one in each["waits"][1:-1]) / spent for kind in KINDS})
        self.waits.append({kind: mean(one[kind] for one in shares) for kind in KINDS})
        # Only the last stage has losses.
        losses = [each["losses"] for each in answers if any(each["losses"])]
        self.outcomes.append(json.dumps([losses, [each["weights"] for each in answers]]))
        self.loss = mean(each[0] for each in losses), mean(each[-1] for each in losses)
        self.processor.append(sum(each["processor"] for each in answers))
        self.late = max(self.late, *(each["late"] / len(begins) for each in answers))

    @property
    def iteration(self) -> float:
        """The median."""
        return median(self.seconds)

    def wait(self, kind: str) -> float:
        """The median share of the time that ranks wait for coflows of a type, or for another stage's computation."""
        return median(each[kind] for each in self.waits)


def measure(name: str, plan: Plan, given: argparse.Namespace) -> dict[str, Runs]:
    """All orders in turns, in one job."""
    shape = Shape(plan.ranks, 1, given.rate * 1e6, priorities=True)
    command = [sys.executable, str(RANK), json.dumps(asdict(plan))]
    runs = {order: Runs() for order in given.orders}
    with NicJob(name, shape, command, environment=SETTINGS) as job:
        for repeat in range(given.repeats):
            at = repeat % len(runs)
            for order in [*given.orders[at:], *given.orders[:at]]:
                answers = job.ask({"do": "train", "order": order, "count": given.iterations + 2})
                runs[order].add(answers)
                done = runs[order].seconds[-given.iterations :]
                print(f"{name}, {ORDERS[order].name}: {', '.join(f'{each:.3f}' for each in done)} s", flush=True)
    return runs


def judge(
    name: str, plan: Plan, runs: dict[str, Runs], given: argparse.Namespace
) -> tuple[list[list[str]], list[Result]]:
    """Rows of the table, and what was asked."""
    rate = given.rate * 1e6 / 8 * GOODPUT
    fabric = Fabric(rate=rate, latency=PACKET / 2 / rate)
    predicted = {order: simulate(graph(plan), fabric, ORDERS[order]) for order in runs}
    rows, results = [], []
    for order, each in runs.items():
        said = predicted[order].iteration
        shares = [f"{each.wait(kind):.0%} ({predicted[order].waits()[kind]:.0%})" for kind in KINDS]
        worked = f"{median(each.processor):.1f} s"
        rows.append([f"{name}, {ORDERS[order].name}", f"{each.iteration:.3f} s", f"{said:.3f} s", *shares, worked])
        off = abs(each.iteration / said - 1)
        results.append(Result(f"{name}, {ORDERS[order].name}: off the simulation", off * 100, NEAR * 100, "%"))
    for order in runs:
        if order != OURS and OURS in runs:
            target = GAIN if order == "fair" and plan.zero == 2 else LEVEL
            ratio = runs[order].iteration / runs[OURS].iteration
            who = f"{ORDERS[OURS].name}, faster than {ORDERS[order].name}"
            results.append(Result(f"{name}: {who}", ratio, target, "x", at_least=True))
    different = len({outcome for each in runs.values() for outcome in each.outcomes})
    results.append(Result(f"{name}: different losses or weights", different - 1, 0, "blocks"))
    return rows, results


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if it cannot run here."""
    made = parser(__doc__)
    made.add_argument("--repeats", type=int, help="blocks of iterations for each order: 3, or 1 with --quick")
    made.add_argument("--iterations", type=int, help="that are measured of a block: 3, or 2 with --quick")
    made.add_argument("--rate", type=float, default=100.0, help="Mbit/s of each NIC")
    made.add_argument("--orders", nargs="+", choices=list(ORDERS), help="all, or fair and type with --quick")
    made.add_argument("--zero", nargs="+", type=int, choices=[1, 2], help="stages of ZeRO: both, or 2 with --quick")
    made.add_argument("--plan", type=json.loads, default={}, help="what differs from the usual plan, as JSON")
    given = made.parse_args()
    given.repeats = given.repeats or (1 if given.quick else 3)
    given.iterations = given.iterations or (2 if given.quick else 3)
    given.orders = given.orders or (["fair", OURS] if given.quick else list(ORDERS))
    if reasons := missing():
        print(f"no virtual cluster can be made here: {reasons[0]}")
        return 2
    machine = describe()
    print(in_words(machine))
    print("A sleep stands for the time that GPUs would compute; steps, sums and traffic are real.")
    rows, results, details = [], [], {}
    for zero in given.zero or ([2] if given.quick else [2, 1]):
        name = f"ZeRO-{zero}"
        plan = replace(Plan(zero=zero), **given.plan)
        runs = measure(name, plan, given)
        more, judged = judge(name, plan, runs, given)
        rows += more
        results += judged
        details[name] = {order: vars(each) for order, each in runs.items()}
        first, last = next(iter(runs.values())).loss
        late = max(each.late for each in runs.values())
        print(f"{name}: loss {first:.4f} to {last:.4f}; arithmetic late by {late * 1e3:.0f} ms an iteration at most")
    heads = ["(simulated)", "iteration", "simulated", *(f"waits: {kind}" for kind in KINDS), "processors"]
    print(table(heads, rows) + "\n")
    return finish(given, machine, results, rate=given.rate, runs=details)


if __name__ == "__main__":
    sys.exit(main())
