"""THESEUS_DETERMINISTIC: whether every sum has the bits of the fixed order, and what large messages pay for that.

Each job has a communicator with the mode and one without, which take turns. The one without is the control: it shows
that the same inputs do give different bits.
"""

from __future__ import annotations

import argparse
import json
import random
import secrets
import sys
import tempfile
from dataclasses import asdict, dataclass, field, replace
from statistics import median
from typing import Any

import theseus_py
from benchmarks.harness import Result, describe, finish, format_size, format_time, in_words, parser
from benchmarks.runtime.deterministic_rank import COLLECTIVES, LEAVES, Options
from theseus_py.demo.healing.watch import wait_for_agents_to_end
from theseus_py.spawn import Layout, RankFailed, Report, python_command, spawn

SLOWDOWN = 1.15
PARTS = ("bits", "time")
ORDERS = ("1", "tree")
RATE = 25_000_000  # bytes per second of a paced NIC
MB = 1 << 20
SIZES = (1, 28, 1000, 40_000, 300_000, 4 * MB + 12, 64 * MB)
UNEVEN = (0, 1, 2, 1, 1, 0)  # the host of each rank
SWAPS = ("tree", "ring", "multilevel", "halving_doubling", "hierarchical")
_JOB_SECONDS = 600


@dataclass
class Outcome:
    """The reports of a job: `bits` of every rank, and `times` of rank 0."""

    bits: list[Report] = field(default_factory=list)
    times: list[Report] = field(default_factory=list)

    def share(self, mode: str, count: str) -> float:
        """Returns the percentage of values, over all ranks, that are "varying" or "wrong"."""
        return float(
            100 * sum(each[mode][count] for each in self.bits) / sum(each[mode]["values"] for each in self.bits)
        )

    def schedules(self, mode: str) -> set[str]:
        return {name for each in self.bits for name in each[mode]["schedules"]}


def run_job(options: Options, **settings: str) -> Outcome:
    """Runs one job, with agents if it swaps or heals. Raises RankFailed."""
    outcome, job = Outcome(), f"order-{secrets.token_hex(4)}"
    adapts = bool(options.swaps) or options.heals

    def take(rank: int, message: Report) -> None:
        if message["kind"] == "bits":
            outcome.bits.append(message)
        elif rank == 0:
            outcome.times.append(message)

    with tempfile.TemporaryDirectory() as state:
        environment = {
            "THESEUS_JOB_ID": job,
            "THESEUS_STATE_DIR": state,
            "THESEUS_AGENT": theseus_py.AGENT_COMMAND if adapts else "off",
            "THESEUS_ADAPT": "on" if adapts else "auto",
            "THESEUS_TUNE": str(int(options.tunes)),
            "THESEUS_HEALING": "gain" if options.heals else "off",
            "THESEUS_NIC_RATE": str(options.rate),
        }
        command = python_command("benchmarks.runtime.deterministic_rank", json.dumps(asdict(options)))
        layout = Layout(len(options.hosts))
        spawn(command, layout, on_report=take, environment=environment | settings, timeout=_JOB_SECONDS)
        if adapts:
            wait_for_agents_to_end(job)
    return outcome


def even(hosts: int, ranks_per_host: int) -> list[int]:
    """Returns the host of each rank."""
    return [rank // ranks_per_host for rank in range(hosts * ranks_per_host)]


def jobs_for_bits(quick: bool) -> dict[str, Options]:
    """Returns the jobs whose results are compared, by name."""
    sizes = SIZES[:-1] if quick else SIZES
    shapes = [(1, 4)] if quick else [(1, 2), (1, 3), (1, 8), (1, 16), (2, 1), (2, 2), (3, 3), (4, 4), (16, 1)]
    jobs = {f"{hosts} x {ranks}": Options(even(hosts, ranks), 2, sizes=sizes) for hosts, ranks in shapes}
    uneven = Options(UNEVEN, 2, sizes=sizes)
    jobs["uneven, interleaved"] = uneven
    jobs["3 x 2, swaps"] = Options(even(3, 2), 2, sizes=sizes, swaps=SWAPS)
    jobs["4 x 1, healing"] = Options(even(4, 1), 4, RATE, sizes=SIZES[:-1], heals=True)
    jobs["3 x 2, tuner"] = Options(even(3, 2), 2, sizes=SIZES[:-1], tunes=True)
    if not quick:
        jobs["1 x 4, tuner"] = Options(even(1, 4), sizes=SIZES[:-1], tunes=True)
        jobs["sub-groups"] = Options(even(3, 3), 2, members=(7, 0, 4, 8, 1), sizes=sizes)
        jobs["1 x 5, swaps"] = Options(even(1, 5), sizes=sizes, swaps=SWAPS)
        jobs["3 x 2, healing"] = Options(even(3, 2), 4, 4 * RATE, sizes=sizes, heals=True)
        jobs["uneven, healing"] = replace(uneven, rails=4, rate=4 * RATE, heals=True)
    return jobs


def jobs_for_any_ranks(quick: bool) -> dict[str, Options]:
    """Returns a job in the tree order for each number of ranks, which are scattered over up to four hosts."""
    jobs = {}
    for ranks in (1, 2, 5) if quick else range(1, len(LEAVES) + 1):
        hosts = random.Random(ranks).choices(range(min(4, 1 + ranks // 3)), k=ranks)
        name = f"{ranks} ranks on the hosts {''.join(map(str, hosts))}"
        jobs[name] = Options(hosts, 2, sizes=SIZES[:-2], order="tree")
    return jobs


def jobs_of(part: str, order: str, quick: bool) -> list[tuple[str, Options]]:
    """Returns the jobs of one part of the benchmark in one order, with their names."""
    jobs = jobs_for_bits(quick) if part == "bits" else jobs_for_time(quick)
    if (part, order) == ("bits", "tree"):
        jobs |= jobs_for_any_ranks(quick)
    prefix = "tree order, " if order == "tree" else ""
    return [(prefix + name, replace(options, order=order)) for name, options in jobs.items()]


def jobs_for_time(quick: bool) -> dict[str, Options]:
    """Returns the jobs that are timed, by name."""
    sizes = dict.fromkeys(COLLECTIVES, 64 * MB)
    in_memory = Options((), timed=sizes, rounds=5 if quick else 15)
    paced = Options((), 4, RATE, timed=sizes, rounds=1 if quick else 3)
    jobs = {"1 x 4": replace(in_memory, hosts=even(1, 4)), "4 x 1, paced": replace(paced, hosts=even(4, 1))}
    if quick:
        return jobs
    return jobs | {
        "1 x 2": replace(in_memory, hosts=even(1, 2)),
        "1 x 8": replace(in_memory, hosts=even(1, 8)),
        "2 x 2, loopback": replace(in_memory, hosts=even(2, 2)),
        "4 x 1, loopback": replace(in_memory, hosts=even(4, 1)),
        "4 x 4, paced": replace(paced, hosts=even(4, 4)),
        "uneven, paced": replace(paced, hosts=UNEVEN),
        "4 x 1, one NIC at 10 %": replace(paced, hosts=even(4, 1), heals=True),
        "uneven, one NIC at 10 %": replace(paced, hosts=UNEVEN, heals=True),
    }


def judge_bits(name: str, options: Options, outcome: Outcome) -> list[Result]:
    """The control need not vary for two ranks, which have one order, nor for three, whose plain fold is the tree."""
    print(f"{name}: {', '.join(sorted(outcome.schedules('fixed')))}")
    results = [Result(f"{name}: sums with other bits than the oracle's", outcome.share("fixed", "wrong"), 0, "%")]
    if len(options.hosts) > (3 if options.order == "tree" else 2):
        varying = outcome.share("free", "varying")
        results.append(Result(f"{name}: control, sums that vary without the mode", varying, 1, "%", at_least=True))
    return results


def judge_time(name: str, timed: Report) -> Result:
    """Takes the median of the rounds' ratios."""
    seconds, chosen = timed["seconds"], timed["chosen"]
    ratios = [fixed / free for fixed, free in zip(seconds["fixed"], seconds["free"], strict=True)]
    request = f"{timed['collective']} {format_size(timed['size'])}"
    compared = f"{chosen['fixed']} against {chosen['free']}, {format_time(median(seconds['free']))}"
    return Result.of_rounds(f"{name}: {request} ({compared})", ratios, SLOWDOWN, "x")


def arguments() -> argparse.Namespace:
    """The command line."""
    made = parser((__doc__ or "").split("\n")[0])
    made.add_argument("--part", choices=PARTS, help="only the comparison of results, or only the timing")
    made.add_argument("--order", choices=ORDERS, help="only this value of THESEUS_DETERMINISTIC")
    made.add_argument("--only", default="", metavar="TEXT", help="only the jobs whose name contains TEXT")
    return made.parse_args()


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    given, machine = arguments(), describe()
    print(f"{in_words(machine)}; H x R: H virtual hosts of R ranks; paced: 4 rails of {8 * RATE // 10**6} Mbit/s")
    parts, orders = [given.part] if given.part else PARTS, [given.order] if given.order else ORDERS
    jobs = [job for part in parts for order in orders for job in jobs_of(part, order, given.quick)]
    jobs = [(name, options) for name, options in jobs if given.only in name]
    if not jobs:
        print(f"no job has '{given.only}' in its name", file=sys.stderr)
        return 2
    results: list[Result] = []
    details: list[dict[str, Any]] = []
    for name, options in jobs:
        try:
            outcome = run_job(options)
        except RankFailed as error:
            print(f"{name}: {error}", file=sys.stderr)
            return 2
        results += judge_bits(name, options, outcome) if options.sizes else []
        results += [judge_time(name, timed) for timed in outcome.times]
        details.append({"name": name, **asdict(outcome)})
    return finish(given, machine, results, jobs=details)


if __name__ == "__main__":
    sys.exit(main())
