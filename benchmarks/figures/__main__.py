"""Runs the benchmarks of catalog.toml on a quiet machine, and writes the tables of the manual."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from benchmarks.figures import measurements, pages
from benchmarks.figures.catalog import Catalog, FigureError, Run
from theseus_common.files import parse_toml

ROOT = Path(__file__).resolve().parents[2]
DATA = ROOT / "docs" / "figures.json"
PAGES = ("docs/performance.md", "docs/papers.md", "benchmarks/TARGETS.md", "README.md")


def chosen(given: argparse.Namespace, runs: list[Run], measured: set[str]) -> list[Run]:
    """The runs to measure now. Raises FigureError."""
    known = list(dict.fromkeys(run.command.split()[0] for run in runs))
    if unknown := sorted(set(given.names) - set(known)):
        raise FigureError(f"catalog.toml has no run of {', '.join(unknown)}: expected {', '.join(known)}")
    named = [run for run in runs if not given.names or run.command.split()[0] in given.names]
    return [] if given.check else [run for run in named if not given.missing or run.command not in measured]


def update(given: argparse.Namespace) -> int:
    """Each measurement is saved at once, and a run that fails does not stop the others. Raises FigureError."""
    catalog = parse_toml(Path(__file__).with_name("catalog.toml").read_text(), Catalog)
    runs = catalog.run
    stored = measurements.loads(DATA.read_text()) if DATA.exists() else {}
    data = {run.command: stored[run.command] for run in runs if run.command in stored}
    failures = []
    for run in chosen(given, runs, set(data)):
        print(f"== {run.command}", flush=True)
        try:
            data[run.command] = measurements.measure(run, ROOT)
        except FigureError as error:
            failures.append(str(error))
        DATA.write_text(measurements.dumps(data))
    if failures:
        raise FigureError("\n".join(failures))
    before = {name: (ROOT / name).read_text() for name in PAGES}
    filled = pages.fill(before, pages.parts(runs, data, catalog.claim))
    stale = {name: text for name, text in filled.items() if text != before[name]}
    for name, text in stale.items():
        if given.check:
            raise FigureError(f"{name} is stale: run python -m benchmarks.figures --missing")
        (ROOT / name).write_text(text)
        print(f"wrote {name}")
    return 0


def main() -> int:
    """Entry point: 0, or 1 with the reason."""
    options = argparse.ArgumentParser(prog="python -m benchmarks.figures", description=__doc__)
    options.add_argument("names", nargs="*", metavar="NAME", help="measure only these benchmarks")
    options.add_argument("--missing", action="store_true", help="measure only what docs/figures.json lacks")
    options.add_argument("--check", action="store_true", help="measure and write nothing; fail if a page is stale")
    try:
        return update(options.parse_args())
    except FigureError as error:
        print(error, file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
