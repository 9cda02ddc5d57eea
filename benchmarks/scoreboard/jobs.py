"""The scoreboard: unchanged CUDA training under faults, with `theseus run` at its defaults and on NCCL alone.

GPUs and NICs are emulated. Needs what `make real-nccl` installs. benchmarks/scoreboard/README.md has the method.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median

import msgspec

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from benchmarks.rigs.machine import ROOT
from benchmarks.rigs.steps import Step
from benchmarks.rigs.training import lacking, references
from benchmarks.scoreboard.board import COLUMNS, LAYOUTS, LONGEST_RECOVERY, NETWORKS, NIC_RATE, OWN_KERNELS, ROWS, Setup
from benchmarks.scoreboard.judge import Cell, Phase, communication_share, judge
from benchmarks.scoreboard.measure import JobError, bits_of_nccl, measure
from theseus_py.testbed import TestbedError

NEAR_THE_BOUND = 1.1
LEAST_SHARE, MOST_SHARE = 10, 30  # percent of a healthy step that communication takes
BOARD_MINUTES, CELL_MINUTES = 40, 2
NEAR_NCCL = 1.01  # for a healthy step
HEADERS = ["", "values", "step, s", "NCCL, s", "x NCCL", "x bound", "healed after", "back after", "NCCL's bits"]
HEADERS += ["MiB added", "limit", "the report"]


class Store:
    """Measurements and the time that they took, a file for each. Those of another board or setup are not found."""

    def __init__(self, folder: Path, setup: Setup) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.setup = folder, setup
        self._saved = time.monotonic()

    def file(self, row: str, what: str) -> Path:
        cluster = self.setup.layout if what == "reference" else self.setup
        digest = hashlib.sha256(repr((ROWS[row], COLUMNS, NIC_RATE, cluster)).encode()).hexdigest()[:8]
        return self.folder / f"{row}.{what}.{digest}.json"

    def save(self, row: str, what: str, value: object) -> None:
        began, self._saved = self._saved, time.monotonic()
        content = {"value": msgspec.to_builtins(value), "seconds": self._saved - began}
        new = self.file(row, what).with_suffix(".new")
        new.write_text(json.dumps(content))  # msgspec's own JSON would lose a NaN
        new.rename(self.file(row, what))

    def load[T](self, row: str, what: str, kind: type[T], part: str = "value") -> T | None:
        try:
            return msgspec.convert(json.loads(self.file(row, what).read_text())[part], kind)
        except (FileNotFoundError, ValueError, LookupError, TypeError, msgspec.ValidationError):
            return None

    def minutes(self, rows: Sequence[str], measurements: Sequence[str]) -> float:
        return sum(self.load(row, what, float, "seconds") or 0 for row in rows for what in measurements) / 60


def measurements_of(stack: str, columns: Sequence[str], with_baselines: bool) -> list[str]:
    """Returns the names in the store of what a row's cells need."""
    baselines = ["reference", "bits", *(f"nccl.{column}" for column in dict.fromkeys(["healthy", *columns]))]
    return [*(f"{stack}.{column}" for column in columns), *(baselines if with_baselines else [])]


def measure_missing(store: Store, given: argparse.Namespace) -> None:
    """Measures what the chosen cells need and the store lacks, once it has dropped what is not to be kept."""
    wanted = {"nccl": ["healthy", *given.columns], given.stack: given.columns}
    for row in given.rows:
        for what in [] if given.keep == "all" else measurements_of(given.stack, given.columns, given.keep == "none"):
            store.file(row, what).unlink(missing_ok=True)
    unknown = [ROWS[row].program for row in given.rows if not store.load(row, "reference", list[Step])]
    hosts, gpus = LAYOUTS[store.setup.layout]
    for row, steps in references(*unknown, hosts=hosts, gpus=gpus).items():
        store.save(row, "reference", steps)
    for row in given.rows:
        for stack, columns in wanted.items():
            missing = [column for column in columns if not store.load(row, f"{stack}.{column}", Phase)]
            log = store.folder / f"{row}.{stack}.{store.setup.layout}.{store.setup.network}.log"
            healthy = store.load(row, "nccl.healthy", Phase)
            try:
                for column, phase in measure(ROWS[row], missing, stack, store.setup, given.patience, log, healthy):
                    store.save(row, f"{stack}.{column}", phase)
            except (JobError, TestbedError, subprocess.CalledProcessError) as error:
                print(f"{log.stem} {error}: see {log}", file=sys.stderr)
        faulty = (store.load(row, f"{given.stack}.{each}", Phase) for each in given.columns if each != "healthy")
        needed = max((len(phase.steps + phase.later) for phase in faulty if phase), default=0)
        if needed > len(store.load(row, "bits", list[Step]) or []):
            try:
                # With the steps of a longer recovery, so that the next run can keep them.
                store.save(row, "bits", bits_of_nccl(ROWS[row], store.setup, needed + LONGEST_RECOVERY))
            except (AssertionError, TestbedError) as error:
                print(f"{row} has failed on NCCL alone: {error}", file=sys.stderr)


def cell_of(store: Store, stack: str, row: str, column: str) -> Cell | None:
    """Returns None if a measurement is missing."""
    ours, nccl, healthy = (
        store.load(row, what, Phase) for what in (f"{stack}.{column}", f"nccl.{column}", "nccl.healthy")
    )
    if not (ours and nccl and healthy and (reference := store.load(row, "reference", list[Step]))):
        return None
    bits = store.load(row, "bits", list[Step]) or []
    if column != "healthy" and len(bits) < len(ours.steps + ours.later):
        return None
    cell = judge(COLUMNS[column].fault, ours, nccl, healthy, reference, ROWS[row].program.tolerance, bits)
    return replace(cell, unlike_nccl=[], other_bits=None) if stack in OWN_KERNELS else cell


def words_of(cell: Cell | None) -> list[str]:
    """Returns the entries below HEADERS."""
    if cell is None:
        return ["not measured", *[""] * (len(HEADERS) - 2)]
    return [
        "WRONG" if cell.wrong_values else "right" if cell.has_steps else "-",
        cell.failure or f"{cell.seconds:.2f}",
        f"{cell.nccl_seconds:.2f}" if cell.nccl_seconds else "stops",
        *(
            f"{cell.seconds / other:.2f}" if cell.seconds and other else "-"
            for other in (cell.nccl_seconds, cell.bound)
        ),
        "-" if not cell.needs_healing else "not healed" if cell.slow_steps is None else f"{cell.slow_steps} steps",
        "-" if not cell.has_moved else "not back" if cell.steps_away is None else f"{cell.steps_away} steps",
        "OTHER" if cell.other_bits else "same" if cell.has_steps and cell.other_bits is not None else "-",
        f"{cell.added_memory / 2**20:.0f}",
        "CPU" if cell.cpu_limited else "",
        "; ".join(cell.untruths) or "is true",
    ]


def remarks_on(cell: Cell) -> list[str]:
    """Returns the first finding of each kind."""
    kinds = {
        "": cell.wrong_values,
        "unlike on NCCL alone, ": cell.unlike_nccl or cell.other_bits,
        "on NCCL alone, ": cell.nccl_wrong_values,
    }
    return [opening + found[0] for opening, found in kinds.items() if found]


def results_of(cells: dict[str, Cell | None], shares: dict[str, float]) -> Iterator[Result]:
    """Yields the numbers of cells that fail in each way, and the range of communication's shares."""
    judged = [cell for cell in cells.values() if cell]
    counts = {
        "not measured": len(cells) - len(judged),
        "wrong losses or gradient norms": sum(bool(cell.wrong_values) for cell in judged),
        "healthy, but with other bits, launches or memory than NCCL": sum(bool(cell.unlike_nccl) for cell in judged),
        "other bits than a healthy job on NCCL": sum(bool(cell.other_bits) for cell in judged),
        "the job hangs or crashes": sum(bool(cell.failure) for cell in judged),
        "not healed": sum(cell.needs_healing and cell.slow_steps is None for cell in judged),
        "the load does not go back": sum(cell.has_moved and cell.steps_away is None for cell in judged),
        f"over {NEAR_THE_BOUND} x the bound": sum(
            not c.seconds or c.seconds > NEAR_THE_BOUND * c.bound for c in judged
        ),
        "an untrue report": sum(bool(cell.untruths) for cell in judged),
        "limited by the emulator's CPU": sum(cell.cpu_limited for cell in judged),
    }
    yield from (Result(name, count, 0, f"of {len(cells)} cells") for name, count in counts.items())
    healthy = (cell for name, cell in cells.items() if cell and name.endswith(COLUMNS["healthy"].title))
    if ratios := [cell.seconds / cell.bound for cell in healthy if cell.seconds]:
        yield Result("a healthy step over NCCL's, median", median(ratios), NEAR_NCCL, "x NCCL alone")
        yield Result("a healthy step over NCCL's, at worst", max(ratios), NEAR_NCCL, "x NCCL alone")
    if shares:
        yield Result("communication in a healthy step, least", min(shares.values()), LEAST_SHARE, "%", at_least=True)
        yield Result("communication in a healthy step, most", max(shares.values()), MOST_SHARE, "%")


def show(store: Store, given: argparse.Namespace, machine: dict[str, object]) -> int:
    """Prints the chosen cells, and returns the exit status."""
    cells = {
        f"{row}, {COLUMNS[each].title}": cell_of(store, given.stack, row, each)
        for row in given.rows
        for each in given.columns
    }
    healthy = {row: store.load(row, "nccl.healthy", Phase) for row in given.rows}
    shares = {row: 100 * communication_share(phase) for row, phase in healthy.items() if phase}
    lines = [[name, *words_of(cell)] for name, cell in cells.items()]
    print(table(HEADERS, lines))
    for name, cell in cells.items():
        for remark in remarks_on(cell) if cell else ():
            print(f"{name}: {remark}")
    print("communication in a healthy step:", ", ".join(f"{row} {share:.0f} %" for row, share in shares.items()))
    details = {name: asdict(cell) for name, cell in cells.items() if cell}
    minutes = store.minutes(given.rows, measurements_of(given.stack, given.columns, given.keep != "baselines"))
    allowed = {1: CELL_MINUTES, len(ROWS) * len(COLUMNS): BOARD_MINUTES}.get(len(cells))
    results = [*results_of(cells, shares), Result("time to measure", minutes, allowed, "minutes")]
    status = finish(given, machine, results, cells=details, communication=shares, scoreboard=[HEADERS, *lines])
    return status if len(details) == len(cells) else 2


def add_stacks(made: argparse.ArgumentParser, stacks: Sequence[str]) -> None:
    """Adds the options that each put one of STACKS in the place of plain `theseus run`. At most one may be given."""
    options = {
        "plugin": ("--net-plugin", "run under theseus run --net-plugin"),
        "watch": ("--watch", "heal nothing; only report"),
        "tune": ("--tune", "run under theseus run --tune"),
        "kernels": ("--kernels", "run on our kernels alone, with THESEUS_DEVICE=cuda"),
    }
    group = made.add_mutually_exclusive_group()
    for stack in stacks:
        option, meaning = options[stack]
        group.add_argument(option, dest="stack", action="store_const", const=stack, default="theseus", help=meaning)


def parse_with_store(made: argparse.ArgumentParser, keep: str, patience: float) -> argparse.Namespace:
    """Adds the options of a run that can be continued, with these defaults, and parses the command line."""
    made.add_argument("--folder", type=Path, default=ROOT / "build" / "scoreboard", help="for measurements and logs")
    made.add_argument(
        "--keep",
        choices=["none", "baselines", "all"],
        default=keep,
        help="which measurements to use again: the baselines are those without Theseus; all continues a run",
    )
    made.add_argument(
        "--patience", type=float, default=patience, help="seconds without a step, after which a job hangs"
    )
    given = made.parse_args()
    if not 0 < given.patience <= 3600:
        made.error("--patience takes more than 0 and up to 3600 seconds")
    return given


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if a cell could not be measured."""
    made = parser(__doc__)
    made.add_argument("--rows", nargs="+", choices=ROWS, help="all if not given; with --quick, ddp")
    made.add_argument("--columns", nargs="+", choices=COLUMNS, help="all if not given; with --quick, healthy")
    add_stacks(made, ("plugin", "watch", *OWN_KERNELS))
    made.add_argument("--network", choices=NETWORKS, default=Setup.network, help="verbs is emulated, with GPUDirect")
    made.add_argument("--layout", choices=LAYOUTS, default=Setup.layout, help="hosts x the GPUs and NICs of each")
    given = parse_with_store(made, keep="none", patience=20)
    given.rows = list(dict.fromkeys(given.rows or (["ddp"] if given.quick else ROWS)))
    given.columns = given.columns or (["healthy"] if given.quick else list(COLUMNS))
    given.columns = Setup(given.layout, given.network).healable(given.columns, given.stack)
    if not given.columns:
        made.error(f"these faults end a job on the network {given.network}: choose other columns")
    if (why := lacking(given.network == "verbs")) is not None:
        print(why, file=sys.stderr)
        return 2
    machine = describe()
    nics = f"emulated NICs of {NIC_RATE / 1e6:g} Mbit/s"
    print(f"{in_words(machine)}; {given.layout} emulated GPUs, and {given.network} on {nics}")
    try:
        measure_missing(store := Store(given.folder, Setup(given.layout, given.network)), given)
    except (AssertionError, OSError, TestbedError, subprocess.CalledProcessError) as error:
        print(f"{error}\nwhat was measured is kept: continue with --keep all", file=sys.stderr)
        return 2
    return show(store, given, machine)


if __name__ == "__main__":
    sys.exit(main())
