"""Everything that a machine with a GPU can show, in one table: `make hardware` runs this.

To `theseus check --thorough` it adds the driver's contract, real training, and programs beside NCCL alone.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.gpu import references
from benchmarks.gpu.contract import SUITES
from benchmarks.hardware import situations
from benchmarks.hardware.training import EMULATED_NCCL
from benchmarks.harness import describe, in_words, parser, write_json
from benchmarks.rigs import real_nccl, training
from benchmarks.rigs.cluster import THESEUS
from theseus_py import device, gpu_model
from theseus_py.check.gpu.collectives import beside_model
from theseus_py.check.gpu.data import Case
from theseus_py.check.gpu.parts import Plan, parts_of
from theseus_py.check.row import BAD, GOOD, LEFT_OUT, Row
from theseus_py.check.runner import Part, run_parts, run_together
from theseus_py.errors import TheseusError

TEST_DRIVERS = Path(__file__).resolve().parents[2] / "build" / "tests" / "test_drivers"
LOOK_SECONDS = 60.0
BUDGET, QUICK_BUDGET = 440.0, 100.0


def arguments() -> argparse.Namespace:
    """The command line."""
    made = parser(None)
    made.description = (__doc__ or "").split("\n")[0]
    made.add_argument("--out", type=Path, metavar="FILE", help="also write the table to FILE, as Markdown")
    made.add_argument("--emulated", action="store_true", help="on emulated GPUs, small: checks this script, not a GPU")
    made.add_argument("--parts", nargs="+", metavar="NAME", help="only the parts whose names begin so")
    made.add_argument("--contract", type=Path, default=TEST_DRIVERS, metavar="PROGRAM", help="the driver's tests")
    made.add_argument("--list", action="store_true", help="name the parts, and run none")
    made.add_argument(
        "--seconds", type=float, help=f"for all parts: {BUDGET:.0f} if not given, {QUICK_BUDGET:.0f} quick"
    )
    given = made.parse_args()
    given.emulated = given.emulated or os.environ.get("THESEUS_DEVICE") == "cuda-emu"
    given.seconds = given.seconds or Plan(given.emulated, given.quick, 1).limit(QUICK_BUDGET if given.quick else BUDGET)
    return given


def list_gpus() -> Iterator[Row]:
    """A part, whose row has the GPUs and their compiler."""
    driver = device.driver()
    try:
        compiler = f"Kernels by {driver.compiler_identity(0)}."
    except TheseusError as error:
        compiler = f"No kernels: {error.message}"
    gpus = [asdict(device.describe(ordinal)) for ordinal in range(device.count())]
    yield Row("GPUs", "all", values={"gpus": gpus, "compiler": compiler})


def look_at_gpus(kind: str) -> dict[str, Any] | None:
    """Selects a value of THESEUS_DEVICE for all parts, and returns what list_gpus finds. Says why if there are none."""
    os.environ["THESEUS_DEVICE"] = kind
    (looked,) = run_together([Part("GPUs", "benchmarks.gpu.gpu_check", "list_gpus", LOOK_SECONDS)], LOOK_SECONDS)
    if looked.failure:
        print(f"No GPU to check: {looked.failure}")
        return None
    return looked.rows[0].values


def as_a_user() -> Iterator[Row]:
    """A part: `theseus check` with a report, which also reads NVML under load. Its verdicts are not kept."""
    with tempfile.TemporaryDirectory() as folder:
        command, settings = [*THESEUS, "check", "--output", f"{folder}/report"], {"THESEUS_CHECK_DIR": folder}
        environment = training.inherited() | settings
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    said = done.stdout + done.stderr
    verdict, note = (GOOD, "") if done.returncode == 0 else (BAD, " ".join(said.split())[-400:])
    yield Row("theseus check", "it passes, and finds no fault", verdict, note=note, values={"said": said})


def beside_nccl(plan: Plan, state: Path) -> Iterator[Part]:
    """The parts that need NVIDIA's NCCL. Emulated, they run on the emulated GPU machine, with `state` as its folder."""
    if not plan.quick:
        arguments = {"gpus": plan.gpus, "emulated": plan.emulated, "seconds": plan.limit(50)}
        yield Part("training", "benchmarks.hardware.training", "compare", plan.limit(205), arguments)
        arguments = {**arguments, "seconds": plan.limit(30), "uses_jax": True}
        yield Part("training", "benchmarks.hardware.training", "compare", plan.limit(65), arguments)
    machine = real_nccl.release(EMULATED_NCCL).environment(state) | {"THESEUS_DEVICE": "cuda"} if plan.emulated else {}
    for number in range(len(situations.ALL)):
        arguments = {"number": number, "seconds": plan.limit(12)}
        yield Part("situations", "benchmarks.hardware.ways", "compare", plan.limit(28), arguments, machine)


def all_parts(plan: Plan, contract: Path, state: Path) -> Iterator[Part]:
    """The contract comes first, since the others stand on it."""
    tests = {"program": str(contract), "driver": "emulator" if plan.emulated else "real"}
    for name, suite in SUITES.items():
        part = {"part": f"contract: {name}", "suite": suite, **tests}
        yield Part(part["part"], "benchmarks.gpu.contract", "run_suite", plan.limit(25), part)
    if not (plan.emulated and training.lacking(nccl=EMULATED_NCCL)):
        yield from beside_nccl(plan, state)
    yield from parts_of(plan)
    if not plan.emulated:
        yield Part("theseus check", "benchmarks.gpu.gpu_check", "as_a_user", 60)


def beside_nccls_model(row: Row, gpus: list[dict[str, Any]]) -> Row:
    """For an AllReduce of NCCL: its ring under the better protocol, which is what it runs without NVLS and LL128."""
    if not (row.part.startswith("NCCL ") and row.what.startswith("all_reduce") and row.verdict == GOOD):
        return row
    case, kind = (
        Case("all_reduce", len(gpus), row.values["bytes"] // 4),
        gpu_model.Gpus.named(gpus[0]["name"], gpus[0]["sm"]),
    )
    rings = (references.nccl_ring(case.bytes, each, case.ranks) for each in (references.SIMPLE, references.LL))
    return beside_model(row, case, min(gpu_model.kernel_time(ring, kind).seconds for ring in rings))


def cells_of(row: Row) -> list[str]:
    """As the table shows it."""
    verdict = row.verdict if not row.note else f"{row.verdict}: {row.note}"
    return [row.part, row.what, row.measured, row.modelled, row.against, verdict]


HEADERS = ["part", "what", "measured", "modelled", "against", "verdict"]


def text(rows: list[Row]) -> str:
    """The table for a terminal; the last column may be long."""
    cells = [HEADERS, *(cells_of(row) for row in rows)]
    widths = [max(len(line[column]) for line in cells) for column in range(len(HEADERS) - 1)]
    cells.insert(1, ["-" * width for width in (*widths, len(HEADERS[-1]))])
    return "\n".join(
        "  ".join([*(cell.ljust(width) for cell, width in zip(line, widths, strict=False)), line[-1]]) for line in cells
    )


def markdown(rows: list[Row]) -> str:
    """The table for a page of the docs."""

    def line(cells: list[str]) -> str:
        return "| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in cells) + " |"

    return "\n".join([line(HEADERS), line(["---"] * len(HEADERS)), *(line(cells_of(row)) for row in rows)])


def header(found: dict[str, Any], emulated: bool) -> list[str]:
    """What this ran on."""
    lines = [f"{in_words(describe())}."]
    kinds: dict[str, int] = {}
    for gpu in found["gpus"]:
        words = f"{gpu['name']} ({gpu['memory_bytes'] / 2**30:.0f} GiB, sm_{gpu['sm']})"
        kinds[words] = kinds.get(words, 0) + 1
    lines.append(f"GPUs: {', '.join(f'{count} x {words}' for words, count in kinds.items())}. {found['compiler']}")
    if emulated:
        lines.append("Emulated on the processor: this shows that the checks run, not how fast a GPU is.")
    return lines


def summary(rows: list[Row], seconds: float) -> str:
    """The last line."""
    counts = {verdict: sum(row.verdict == verdict for row in rows) for verdict in (GOOD, BAD, LEFT_OUT)}
    return f"{counts[GOOD]} ok, {counts[BAD]} failed, {counts[LEFT_OUT]} left out, in {seconds:.0f} s"


def main() -> int:
    """Run the parts and print the table."""
    with tempfile.TemporaryDirectory() as state:
        return check(arguments(), Path(state))


def check(given: argparse.Namespace, state: Path) -> int:
    """Returns the exit status."""
    start = time.monotonic()
    if (found := look_at_gpus("cuda-emu" if given.emulated else "cuda")) is None:
        return int(given.check)
    plan = Plan(given.emulated, given.quick, len(found["gpus"]))
    wanted = tuple(given.parts) if given.parts else ("",)
    parts = [part for part in all_parts(plan, given.contract, state) if part.name.startswith(wanted)]
    if given.list:
        print("\n".join(f"{part.name}: {part.seconds:.0f} s at most" for part in parts))
        return 0
    said = header(found, given.emulated)
    print("\n".join(said), flush=True)
    rows: list[Row] = []

    def on_start(part: Part, number: int) -> None:
        print(f"[{number + 1}/{len(parts)}] {time.monotonic() - start:3.0f} s: {part.name}", file=sys.stderr)

    left = given.seconds - (time.monotonic() - start)
    run_parts(parts, left, lambda row: rows.append(beside_nccls_model(row, found["gpus"])), on_start)
    end = summary(rows, time.monotonic() - start)
    if given.out is not None:
        given.out.parent.mkdir(parents=True, exist_ok=True)
        given.out.write_text("\n\n".join([*said, markdown(rows), end]) + "\n")
    write_json(given.json, {"machine": describe(), **found, "rows": [json.loads(row.to_line()) for row in rows]})
    print(text(rows))
    print(end)
    return 1 if given.check and any(row.verdict == BAD for row in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
