"""What the manual shows: the runs of catalog.toml, and the figures that are taken from their results."""

from __future__ import annotations

import re
from collections.abc import Sequence
from statistics import median

from msgspec import Struct

from benchmarks.harness import Result


class FigureError(ValueError):
    """The catalog, the measurements and the pages do not fit together."""


class Figure(Struct, frozen=True, array_like=True):
    """The worst of the results whose names match `pattern`. With a `headline`, the README shows it too."""

    label: str
    pattern: str
    headline: str = ""

    def covers(self, result: Result) -> bool:
        """Whether the result is one of those."""
        return re.search(self.pattern, result.name) is not None

    def worst(self, results: Sequence[Result]) -> Result:
        """Of one run. Raises FigureError."""
        covered = [each for each in results if self.covers(each)]
        kinds = {(each.target, each.unit, each.at_least) for each in covered}
        if len(kinds) != 1:
            problem = "results with different targets or units" if kinds else "no result"
            raise FigureError(f"the pattern '{self.pattern}' matches {problem}: correct it in catalog.toml")
        return max(covered, key=lambda each: -each.value if each.at_least else each.value)

    def of(self, repeats: Sequence[Sequence[Result]]) -> Result:
        """The median and range of repeated runs; of a single run, its own value and spread. Raises FigureError."""
        worst = [self.worst(results) for results in repeats]
        first, values = worst[0], [each.value for each in worst]
        spread = (min(values), max(values)) if len(values) > 1 else first.spread
        return Result(self.label, median(values), first.target, first.unit, first.at_least, spread)


class Run(Struct, frozen=True, forbid_unknown_fields=True):
    """One command of `python -m benchmarks`, whose figures go into the table named `table`.

    `details` names a further table, for the rows that the command's report has under that key.
    """

    command: str
    table: str
    figures: tuple[Figure, ...]
    repeats: int = 1
    details: str = ""

    def summarise(self, repeats: Sequence[Sequence[Result]]) -> list[Result]:
        """One result for each figure. Raises FigureError, also if a missed target would go unshown."""
        for result in (each for results in repeats for each in results if not each.met):
            if not any(figure.covers(result) for figure in self.figures):
                raise FigureError(f"`{self.command}` misses '{result.name}': add a figure for it to catalog.toml")
        return [figure.of(repeats) for figure in self.figures]


class Claim(Struct, frozen=True, forbid_unknown_fields=True):
    """What a paper reports, beside `ours`. Each {} in that is one of `figures`: a run's command and a pattern."""

    paper: str
    theirs: str
    ours: str
    figures: tuple[tuple[str, str], ...] = ()


class Catalog(Struct, frozen=True, forbid_unknown_fields=True):
    """The file."""

    run: list[Run]
    claim: list[Claim]
