"""The file of measurements, docs/figures.json, and running a benchmark for it."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import tempfile
import time
from dataclasses import astuple, dataclass, field
from pathlib import Path

from benchmarks.figures.catalog import FigureError, Run
from benchmarks.harness import Result, describe

VERSION = 1
QUIET_CORES = 0.1  # that other work may use
QUIET_PATIENCE_SECONDS = 60


@dataclass(frozen=True)
class Measurement:
    """The results of each repeat of one command, and the last one's own table, whose first row has the headers."""

    machine: str
    repeats: list[list[Result]]
    details: list[list[str]] = field(default_factory=list)


def loads(text: str) -> dict[str, Measurement]:
    """By command. Raises FigureError."""
    try:
        content = json.loads(text)
        if content["version"] != VERSION:
            raise ValueError(f"its version is {content['version']}, not {VERSION}")
        return {
            command: Measurement(
                run["machine"], [[_result(*row) for row in rows] for rows in run["repeats"]], run.get("details", [])
            )
            for command, run in content["runs"].items()
        }
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise FigureError(f"figures.json cannot be read ({error!r}): restore it from git, or delete it") from error


def _result(
    name: str, value: float, target: float | None, unit: str, at_least: bool, spread: list[float] | None
) -> Result:
    return Result(name, value, target, unit, at_least, (spread[0], spread[1]) if spread else None)


def dumps(measurements: dict[str, Measurement]) -> str:
    """A line for each result, so that the history of the file can be read."""
    runs = []
    for command, each in sorted(measurements.items()):
        repeats = "\n], [\n".join(",\n".join(json.dumps(astuple(row)) for row in rows) for rows in each.repeats)
        members = f'"machine": {json.dumps(each.machine)}, "repeats": [[\n{repeats}\n]]'
        if each.details:
            members += ', "details": [\n' + ",\n".join(map(json.dumps, each.details)) + "\n]"
        runs.append(f"{json.dumps(command)}: {{{members}}}")
    return f'{{"version": {VERSION}, "runs": {{\n' + ",\n".join(runs) + "\n}}\n"


def busy_cores() -> float:
    """The cores that were in use during one second."""

    def busy_seconds() -> float:
        user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
        return (user + nice + system) / 100

    before = busy_seconds()
    time.sleep(1)
    return busy_seconds() - before


def await_quiet() -> None:
    """Raises FigureError if other work goes on."""
    for _ in range(QUIET_PATIENCE_SECONDS):
        if (busy := busy_cores()) <= QUIET_CORES:
            return
    raise FigureError(f"other work uses {busy:.1f} cores: stop it, or measure on another machine")


def measure(run: Run, root: Path) -> Measurement:
    """Each repeat starts on a quiet machine. Raises FigureError."""
    repeats = []
    for _ in range(run.repeats):
        await_quiet()
        with tempfile.TemporaryDirectory() as folder:
            report = Path(folder, "report.json")
            command = [sys.executable, "-m", "benchmarks", *shlex.split(run.command), "--json", str(report)]
            if status := subprocess.run(command, cwd=root, check=False).returncode:
                raise FigureError(f"`{run.command}` ended with status {status}; its output is above")
            content = json.loads(report.read_text())
        repeats.append([_result(**{key: row[key] for key in row if key != "met"}) for row in content["results"]])
    machine, details = describe(), content.get(run.details, [])
    return Measurement(f"{machine['processors']} cores of an {machine['processor']}", repeats, details)
