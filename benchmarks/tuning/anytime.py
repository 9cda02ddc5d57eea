"""Anytime synthesis for a real job on a virtual leaf-spine cluster with a thin trunk.

Neighbouring ranks are on different leaves, so the built-in algorithms cross the trunk far more than they must. The same
job runs on the default, after waiting for the solver, and with the solver attached. There are two solvers: ours, and an
emulated slow one that drops our schedules into a folder at even intervals.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, format_time, in_words, parser, table
from benchmarks.tuning.anytime_rank import COMPUTE_SECONDS
from resccl import Plan, Topology, fabric, synthesis
from theseus_common.supervisor import python_command
from theseus_py.testbed import Testbed, missing

HOSTS, RATE, TRUNK = 8, "400mbit", "100mbit"
SIZE = 1 << 20
CLUSTER = f"""version = 1
[[hosts]]
count = {HOSTS}
ranks = 1
nics = 1
nic_speed = "{RATE}"
[network]
leaves = 2
trunk = "{TRUNK}"
leaf_of_host = {[host % 2 for host in range(HOSTS)]}
"""
LAST_ITERATIONS = 10


@dataclass
class Run:
    """One job. Times are seconds since the solver and the clock were started."""

    began: list[float] = field(default_factory=list)
    ended: list[float] = field(default_factory=list)
    schedules: list[str] = field(default_factory=list)

    @property
    def last_all_reduce(self) -> float:
        spans = list(zip(self.began, self.ended, strict=True))[-LAST_ITERATIONS:]
        return median(end - begin for begin, end in spans) - COMPUTE_SECONDS

    @property
    def swaps(self) -> list[float]:
        changes = zip(self.ended[1:], pairwise(self.schedules), strict=True)
        return [when for when, (before, after) in changes if before != after]

    def after(self, seconds: float) -> Run:
        return Run([each + seconds for each in self.began], [each + seconds for each in self.ended], self.schedules)


def run_job(bed: Testbed, iterations: int, *options: str) -> Run:
    """Runs the job to its end, and prints what `theseus anytime` says."""
    run, start = Run(), time.time()

    def on_line(rank: int, line: str) -> None:
        if not line.startswith("{"):
            print(f"  {time.time() - start:5.1f} s  {line}")
            return
        iteration = json.loads(line)
        run.began.append(iteration["began"] - start)
        run.ended.append(iteration["ended"] - start)
        run.schedules.append(iteration["schedule"])

    command = python_command("benchmarks.tuning.anytime_rank", str(SIZE), str(iterations), *options)
    bed.launch(command, on_line=on_line).wait()
    return run


def solve(cluster: Path, plan: Path) -> float:
    """Runs our solver as a user would, and returns its seconds."""
    start = time.time()
    arguments = ("synth", "AllReduce", "--topology", str(cluster), "--bytes", str(SIZE), "-o", str(plan))
    subprocess.run(python_command("resccl.cli", *arguments), check=True, stdout=subprocess.DEVNULL)
    return time.time() - start


def drop_slowly(plans: list[Plan], folder: Path, seconds: float) -> None:
    """The emulated solver: its last schedule appears after `seconds`."""
    for number, plan in enumerate(plans):
        time.sleep(seconds / len(plans))
        plan.save(folder / f"solution-{number}.plan")


def run_all(iterations: int, slow_seconds: float) -> dict[str, Run]:
    """Returns the job's run for each way of using a solver."""
    with tempfile.TemporaryDirectory() as name, Testbed(HOSTS, 1, RATE, leaves=2, trunk=TRUNK) as bed:
        cluster, best, folder = Path(name, "cluster.toml"), Path(name, "best.plan"), Path(name, "solver")
        cluster.write_text(CLUSTER)
        folder.mkdir()
        links = fabric.for_job(Topology.uniform(HOSTS, 1), fabric.load(cluster))
        plans = [each.plan for each in synthesis.synthesise(links, "AllReduce", SIZE)]
        solver_seconds = solve(cluster, best)
        on_best = run_job(bed, iterations, f"--plan={best}")
        runs = {"default": run_job(bed, iterations), "our solver, waiting": on_best.after(solver_seconds)}
        print("our solver, attached:")
        runs["our solver, attached"] = run_job(bed, iterations, f"--topology={cluster}")
        runs["slow solver, waiting"] = on_best.after(slow_seconds)
        print("slow solver, attached:")
        solver = threading.Thread(target=drop_slowly, args=(plans, folder, slow_seconds))
        solver.start()
        runs["slow solver, attached"] = run_job(bed, iterations, f"--folder={folder}")
        solver.join()
    return runs


def draw(path: Path, runs: dict[str, Run]) -> None:
    """Iteration time over the job's life, with a dotted line at each swap."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, rows = pyplot.subplots(2, 1, figsize=(10, 6), layout="constrained", sharex=True, sharey=True)
    for axes, solver in zip(rows, ("our solver", "slow solver"), strict=True):
        for name in ("default", f"{solver}, waiting", f"{solver}, attached"):
            run = runs[name]
            times = [1e3 * (end - begin) for begin, end in zip(run.began, run.ended, strict=True)]
            axes.plot(run.ended, times, ".-", linewidth=0.8, markersize=3, label=f"{name}: {run.ended[-1]:.1f} s")
        for number, when in enumerate(runs[f"{solver}, attached"].swaps):
            axes.axvline(when, color="grey", linestyle=":", label=None if number else "swap")
        axes.set(ylabel="iteration, ms", ylim=(0, None))
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1))
    rows[0].set_title(f"emulated: {HOSTS} hosts, 2 leaves, NICs of {RATE}, a trunk of {TRUNK}")
    rows[-1].set_xlabel("seconds since the solver's start")
    figure.savefig(path, dpi=100)
    pyplot.close(figure)


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 without a testbed."""
    options = parser(__doc__)
    options.add_argument("--picture", type=Path, default=Path("anytime.png"), metavar="FILE", help="where to draw")
    given = options.parse_args()
    if lacking := missing():
        print(f"no virtual cluster: {'; '.join(lacking)}", file=sys.stderr)
        return 2
    machine = describe()
    print(in_words(machine))
    runs = run_all(*((40, 10.0) if given.quick else (100, 30.0)))
    rows = [
        [name, format_time(run.ended[-1]), format_time(run.last_all_reduce), str(len(run.swaps)), run.schedules[-1]]
        for name, run in runs.items()
    ]
    print(table(["emulated", "job", "last AllReduce", "swaps", "last schedule"], rows))
    draw(given.picture, runs)
    print(f"picture: {given.picture}")
    results = []
    for solver in ("our solver", "slow solver"):
        attached = runs[f"{solver}, attached"]
        gain = runs["default"].last_all_reduce / attached.last_all_reduce
        results.append(Result(f"{solver}: built-in over the last schedule", gain, 1.5, "x", at_least=True))
        for other in ("default", f"{solver}, waiting"):
            ratio = attached.ended[-1] / runs[other].ended[-1]
            results.append(Result(f"{solver}: job time, attached over {other.split()[-1]}", ratio, 1, "x"))
    return finish(given, machine, results, runs={name: asdict(run) for name, run in runs.items()})


if __name__ == "__main__":
    sys.exit(main())
