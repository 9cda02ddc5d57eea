"""Reads the profiles of valgrind's callgrind."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

# The flags with which a profile must be written.
READABLE = ("--compress-strings=no", "--compress-pos=no")


class Function(NamedTuple):
    """`binary` is the path of the program or library that holds it."""

    binary: str
    name: str


class Cost(NamedTuple):
    """The instructions of `calls` calls of `callee`, with all that it calls; without a callee, the function's own."""

    function: Function
    callee: Function | None
    calls: int
    instructions: int


def costs_in(profile: str) -> Iterator[Cost]:
    """Yields the entries of a profile. A function, or a pair of them, can have several."""
    named: dict[str, str] = {}
    for line in profile.splitlines():
        if line[:1].isdigit():
            function, callee, calls = Function(named["ob"], named["fn"]), None, 0
            if "calls" in named:
                callee = Function(named.pop("cob", function.binary), named["cfn"])
                calls = int(named.pop("calls").split()[0])
            yield Cost(function, callee, calls, sum(map(int, line.split()[1:2])))
        else:
            key, _, value = line.partition("=")
            named[key] = value


def inclusive_costs(profile: str) -> dict[tuple[str, str], int]:
    """Returns the instructions of all calls from one function to another, by their names."""
    costs: Counter[tuple[str, str]] = Counter()
    for cost in costs_in(profile):
        if cost.callee is not None:
            costs[cost.function.name, cost.callee.name] += cost.instructions
    return costs
