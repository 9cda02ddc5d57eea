"""Whether each of the scoreboard's programs leaves a faulty NIC, returns to it, and keeps the bits of NCCL alone.

GPUs and NICs are emulated. Needs what `make real-nccl` installs. benchmarks/scoreboard/README.md has the method.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import median

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from benchmarks.rigs.steps import Program, differences
from benchmarks.rigs.training import lacking
from benchmarks.scoreboard.board import COLUMNS, LAYOUTS, NETWORKS, OWN_KERNELS, ROWS, Setup
from benchmarks.scoreboard.episodes import FAULTS, RATE, Course, on_nccl, under_faults
from benchmarks.scoreboard.jobs import Store, add_stacks, parse_with_store
from benchmarks.scoreboard.judge import (
    HEALED_STEPS,
    MOST_SATURATED,
    RELIEVED,
    healed_share,
    steps_until_back,
    steps_until_relieved,
)
from benchmarks.scoreboard.measure import JobError
from theseus_py.testbed import TestbedError

NCCL = "nccl.course"  # in the store
STEPS_OF_FAULT = 11  # as a rule, until the load is back
SPARE_STEPS = 10  # of NCCL alone, so that a longer run can keep them
HEADERS = ["", "healed after", "back after", "NCCL's bits", "healthy share", "allowed", "share"]
HEADERS += ["healthy, s", "longest, s", "step, s", "limit", "our kernels"]
SUMMARY_HEADERS = ["", "programs that pass", "their steps until healed: median; most", "until back"]


@dataclass(frozen=True)
class Verdict:
    """Of one program under one fault. `words` stand below HEADERS."""

    healed_after: int | None  # steps
    back_after: int | None
    same_values: bool
    left_early: bool  # the load had moved before any fault
    words: list[str]

    @property
    def healed(self) -> bool:
        return self.healed_after is not None

    @property
    def back(self) -> bool:
        return self.back_after is not None

    @property
    def passes(self) -> bool:
        return self.healed and self.back and self.same_values and not self.left_early


def _left_early(ours: Course, nccl: Course) -> bool:
    """Padding on other NICs lowers a NIC's share too, but only a detour takes bytes from it."""
    padded = max(1.0, ours.step_bytes / nccl.step_bytes) if nccl.step_bytes else 1.0
    return padded * ours.shares[ours.nic] < RELIEVED * nccl.shares[ours.nic]


def verdict_of(
    column: str, ours: Course | None, nccl: Course | None, on_own_kernels: Program | None = None
) -> Verdict | None:
    """Returns None if a measurement is missing.

    `on_own_kernels`: the program, if it ran on ours. Its values then need only be close to NCCL's, and its healthy
    shares are its own.
    """
    if not ours or not nccl or column not in ours.episodes or len(nccl.steps) < len(ours.steps):
        return None
    episode, healthy = ours.episodes[column], (ours if on_own_kernels else nccl).shares[ours.nic]
    limit = healed_share(COLUMNS[column].fault, len(nccl.shares), healthy)
    healed, back = steps_until_relieved(episode.under.shares, limit), steps_until_back(episode.after.shares, healthy)
    same_values = not differences(ours.steps, nccl.steps, on_own_kernels.tolerance if on_own_kernels else 0)
    shares, times = episode.under.shares, episode.under.times
    words = [
        *((episode.failure or "NEVER") if steps is None else f"{steps} steps" for steps in (healed, back)),
        "OTHER" if not same_values else "close" if on_own_kernels else "same",
        f"{healthy:.1%}",
        f"{limit:.1%}",
        f"{median(shares[-HEALED_STEPS:]):.1%}" if shares else "-",
        f"{ours.seconds:.2f}",
        f"{max(times):.2f}" if times else "-",
        f"{median(times[-HEALED_STEPS:]):.2f}" if times else "-",
        "CPU" if ours.saturated > MOST_SATURATED else "",
        f"{ours.own_kernels:.0%}",
    ]
    return Verdict(healed, back, same_values, not on_own_kernels and _left_early(ours, nccl), words)


def _key_of(stack: str) -> str:
    return f"{stack}.course"


def _stored_verdict(store: Store, stack: str, row: str, column: str) -> Verdict | None:
    ours, nccl = (store.load(row, what, Course) for what in (_key_of(stack), NCCL))
    return verdict_of(column, ours, nccl, ROWS[row].program if stack in OWN_KERNELS else None)


def tell(name: str, course: Course) -> None:
    """Prints the NIC's share and the seconds of each step."""
    print(f"{name}: NIC {course.nic} has {course.shares[course.nic]:.0%} in {course.seconds:.1f} s", file=sys.stderr)
    for column, episode in course.episodes.items():
        under, after = (
            " ".join(f"{share:.0%}/{seconds:.1f}" for share, seconds in zip(each.shares, each.times, strict=True))
            for each in (episode.under, episode.after)
        )
        print(f"  {column}: {under}; then {after} {episode.failure}", file=sys.stderr)


def _is_open(store: Store, stack: str, row: str, columns: list[str]) -> bool:
    """A course with a failure is kept, so that a second try cannot hide it."""
    if not (ours := store.load(row, _key_of(stack), Course)):
        return True
    verdicts = (_stored_verdict(store, stack, row, column) for column in ours.episodes)
    return all(each and each.passes for each in verdicts) and not set(columns) <= set(ours.episodes)


def measure_ours(store: Store, given: argparse.Namespace, log: Path) -> None:
    """Measures the rows of which the store lacks a chosen fault."""
    missing = [row for row in given.rows if _is_open(store, given.stack, row, given.columns)]
    rows = {row: nccl for row in missing if (nccl := store.load(row, NCCL, Course))}
    for row, course in under_faults(rows, given.columns, given.stack, store.setup, given.patience, log):
        store.save(row, _key_of(given.stack), course)
        tell(f"{log.stem}, {row}", course)


def measure_nccl(store: Store, given: argparse.Namespace, log: Path) -> None:
    """Measures the rows that the store lacks, or has with fewer steps than Theseus has made."""
    needed = {}
    for row in given.rows:
        ours, nccl = (store.load(row, what, Course) for what in (_key_of(given.stack), NCCL))
        if not nccl or (ours and len(ours.steps) > len(nccl.steps)):
            needed[row] = SPARE_STEPS + (len(ours.steps) if ours else STEPS_OF_FAULT * len(given.columns))
    for row, course in on_nccl(needed, store.setup, log):
        store.save(row, NCCL, course)


def lines_of(cells: Mapping[str, Verdict | None]) -> list[list[str]]:
    """Returns the rows below HEADERS."""
    blank = ["not measured", *[""] * (len(HEADERS) - 2)]
    return [[name, *(cell.words if cell else blank)] for name, cell in cells.items()]


def results_of(cells: Mapping[str, Verdict | None], stack: str) -> list[Result]:
    """Counts the cells that fail, for each way to fail."""
    values = "other losses or gradient norms" if stack in OWN_KERNELS else "other bits"
    judged = [cell for cell in cells.values() if cell]
    counts = {
        "not measured": len(cells) - len(judged),
        "not healed": sum(not cell.healed for cell in judged),
        "the load had moved while healthy": sum(cell.left_early for cell in judged),
        "not back": sum(not cell.back for cell in judged),
        f"{values} than a healthy job on NCCL": sum(not cell.same_values for cell in judged),
    }
    if stack in OWN_KERNELS:  # there is nothing to compare their healthy shares with
        del counts["the load had moved while healthy"]
    return [Result(f"{name}, of {len(cells)}", count, 0, "cells") for name, count in counts.items()]


def summary_of(cells: Sequence[Verdict | None]) -> list[str]:
    """Returns the entries below SUMMARY_HEADERS."""
    passed = [(cell.healed_after or 0, cell.back_after or 0) for cell in cells if cell and cell.passes]
    steps = [f"{median(each):g}; {max(each)}" for each in zip(*passed, strict=True)]
    return [f"{len(passed)} of {len(cells)}", *(steps or ["-", "-"])]


def show(stores: list[Store], given: argparse.Namespace, machine: dict[str, object]) -> int:
    """Prints the chosen cells, and returns the exit status."""
    cells: dict[str, Verdict | None] = {}
    summary = []
    for store, column in ((each, one) for each in stores for one in each.setup.healable(given.columns, given.stack)):
        name = f"{store.setup.layout} {store.setup.network}, {column}"
        group = {f"{name}, {row}": _stored_verdict(store, given.stack, row, column) for row in given.rows}
        cells |= group
        summary.append([name, *summary_of(list(group.values()))])
    lines, results = lines_of(cells), results_of(cells, given.stack)
    print(table(HEADERS, lines), table(SUMMARY_HEADERS, summary), sep="\n")
    for name, what in (("Theseus", _key_of(given.stack)), ("NCCL alone", NCCL)):
        minutes = sum(store.minutes(given.rows, [what]) for store in stores)
        results.append(Result(f"time to measure {name}", minutes, None, "minutes"))
    status = finish(given, machine, results, scoreboard=[HEADERS, *lines], healed=[SUMMARY_HEADERS, *summary])
    has_failed = status != 0 and any(cell and not cell.passes for cell in cells.values())
    return status if has_failed or all(cells.values()) else 2


def _arguments() -> argparse.Namespace:
    made = parser(__doc__)
    made.add_argument("--rows", nargs="+", choices=ROWS, help="all if not given; with --quick, ddp")
    made.add_argument("--columns", nargs="+", choices=FAULTS, help="all if not given; with --quick, tenth")
    made.add_argument("--layouts", nargs="+", choices=LAYOUTS, help="2x4 and 4x2 if not given; with --quick, 2x2")
    made.add_argument("--networks", nargs="+", choices=NETWORKS, help="tcp and verbs if not given; with --quick, tcp")
    add_stacks(made, OWN_KERNELS)
    made.add_argument("--only-baselines", action="store_true", help="measure NCCL alone, which needs no idle machine")
    given = parse_with_store(made, keep="baselines", patience=60)
    for name, quick, usual in (
        ("rows", "ddp", tuple(ROWS)),
        ("columns", "tenth", FAULTS),
        ("layouts", "2x2", ("2x4", "4x2")),
        ("networks", "tcp", ("tcp", "verbs")),
    ):
        setattr(given, name, list(dict.fromkeys(getattr(given, name) or ([quick] if given.quick else usual))))
    return given


def main() -> int:
    """Entry point: 0, 1 if --check and a cell fails, 2 if one could not be measured."""
    given = _arguments()
    if (why := lacking("verbs" in given.networks)) is not None:
        print(why, file=sys.stderr)
        return 2
    machine = describe()
    print(f"{in_words(machine)}; emulated GPUs, and emulated NICs of {RATE / 1e6:g} Mbit/s", flush=True)
    setups = [Setup(*each) for each in product(given.layouts, given.networks)]
    # All at once, or a run that is continued would mix in the results of an older one.
    ours = [] if given.only_baselines else [_key_of(given.stack)]
    dropped = {"none": [*ours, NCCL], "baselines": ours, "all": []}[given.keep]
    for setup, row, what in product(setups, given.rows, dropped):
        Store(given.folder, setup).file(row, what).unlink(missing_ok=True)
    passes = [("nccl", measure_nccl), (given.stack, measure_ours), ("nccl", measure_nccl)]
    for setup, (stack, measure) in product(setups, passes[:1] if given.only_baselines else passes):
        log = given.folder / f"{stack}.{setup.layout}.{setup.network}.log"
        try:
            if columns := setup.healable(given.columns, given.stack):
                measure(Store(given.folder, setup), argparse.Namespace(**vars(given) | {"columns": columns}), log)
        except (JobError, OSError, TestbedError, subprocess.CalledProcessError) as error:
            print(f"{error}: see {log}, and continue with --keep all", file=sys.stderr)
    stores = [Store(given.folder, setup) for setup in setups]
    if given.only_baselines:
        return 0 if all(store.load(row, NCCL, Course) for store, row in product(stores, given.rows)) else 2
    return show(stores, given, machine)


if __name__ == "__main__":
    sys.exit(main())
