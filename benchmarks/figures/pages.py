"""Fills the parts of a page between `<!-- figures: NAME -->` and `<!-- end -->`. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence

from benchmarks.figures.catalog import Claim, Figure, FigureError, Run
from benchmarks.figures.measurements import Measurement
from benchmarks.harness import Result

_PART = re.compile(r"^(<!-- figures: ([\w -]+) -->\n).*?^(?=<!-- end -->)", re.MULTILINE | re.DOTALL)


def number(value: float, digits: int = 3) -> str:
    """Without an exponent."""
    if math.isinf(value):
        return "never"
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 1000 else f"{rounded:f}".rstrip("0").rstrip(".")


def shown(result: Result) -> str:
    """The value and its unit. A miss has the digits that tell it from its target."""
    digits = 3
    while not result.met and digits < 6 and result.target is not None and _alike(result.value, result.target, digits):
        digits += 1
    return _with_unit(number(result.value, digits), result.unit)


def _with_unit(text: str, unit: str) -> str:
    """A plain ratio needs none."""
    return f"{text} {'' if unit == 'x' else unit}".strip()


def _alike(one: float, other: float, digits: int) -> bool:
    return number(one, digits) == number(other, digits)


def _row(*cells: str) -> str:
    return "|" + "".join(f" {cell} |" if cell else " |" for cell in cells) + "\n"


def _table(headers: Sequence[str], rows: Sequence[str]) -> str:
    return _row(*headers) + "|" + "---|" * len(headers) + "\n" + "".join(rows)


def _machines(runs: Sequence[Run], measurements: Mapping[str, Measurement]) -> str:
    """Names the machine of most runs, and the runs of each other one."""
    commands: dict[str, list[str]] = {}
    for run in runs:
        commands.setdefault(measurements[run.command].machine, []).append(f"`{run.command}`")
    usual, *others = sorted(commands, key=lambda machine: -len(commands[machine]))
    return f"The machine: {usual}.\n" + "".join(f"{', '.join(commands[each])} ran on {each}.\n" for each in others)


def _targets(run: Run, results: Sequence[Result]) -> list[str]:
    rows: list[str] = []
    for result in results:
        if result.target is not None:
            target = _with_unit(f"{'≥' if result.at_least else '≤'} {number(result.target)}", result.unit)
            rows.append(
                _row(
                    "" if rows else f"`{run.command}`",
                    result.name,
                    shown(result),
                    target,
                    "yes" if result.met else "no",
                )
            )
    return rows


def _claims(claims: Sequence[Claim], measurements: Mapping[str, Measurement]) -> dict[str, str]:
    rows: dict[str, list[str]] = {}
    for claim in claims:
        if unknown := [command for command, _ in claim.figures if command not in measurements]:
            raise FigureError(f"a claim names `{unknown[0]}`, which is no run of catalog.toml")
        if claim.ours.count("{}") != len(claim.figures):
            raise FigureError(f"the claim '{claim.ours}' needs one {{}} for each of its figures")
        values = (Figure("", pattern).of(measurements[command].repeats).value for command, pattern in claim.figures)
        rows.setdefault(claim.paper, []).append(_row(claim.theirs, claim.ours.format(*map(number, values))))
    return {paper: _table(("the paper reports", "our figures"), its) for paper, its in rows.items()}


def parts(runs: Sequence[Run], measurements: Mapping[str, Measurement], claims: Sequence[Claim] = ()) -> dict[str, str]:
    """The text of each table and paper, and of `headline`, `targets` and `machine`. Raises FigureError."""
    tables: dict[str, list[str]] = {}
    headlines, targets, details = [], [], {}
    for run in runs:
        if run.command not in measurements:
            raise FigureError(f"`{run.command}` is not measured: run python -m benchmarks.figures --missing")
        results = run.summarise(measurements[run.command].repeats)
        for figure, result in zip(run.figures, results, strict=True):
            command = f"`{run.command}`" if figure is run.figures[0] else ""
            spread = "-".join(dict.fromkeys(map(number, result.spread or ())))
            tables.setdefault(run.table, []).append(_row(command, figure.label, shown(result), spread))
            headlines += [_row(figure.headline, shown(result))] if figure.headline else []
        targets += _targets(run, results)
        if run.details:
            if not (rows := measurements[run.command].details):
                raise FigureError(
                    f"`{run.command}` has reported no '{run.details}': correct catalog.toml, or measure it"
                )
            details[run.details] = _table(rows[0], [_row(*row) for row in rows[1:]])
    return {
        **{name: _table(("command", "figure", "result", "spread"), rows) for name, rows in tables.items()},
        **details,
        **_claims(claims, measurements),
        "targets": _table(("command", "figure", "result", "target", "met"), targets),
        "headline": _table(("figure", "result"), headlines),
        "machine": _machines(runs, measurements),
    }


def fill(pages: Mapping[str, str], texts: Mapping[str, str]) -> dict[str, str]:
    """The pages with their parts replaced. Raises FigureError unless each text has exactly one place."""
    places = sorted(found[2] for page in pages.values() for found in _PART.finditer(page))
    if places != sorted(texts):
        raise FigureError(f"the pages have the parts {places}, but catalog.toml gives {sorted(texts)}")
    return {name: _PART.sub(lambda found: found[1] + texts[found[2]], page) for name, page in pages.items()}
