"""Hermod's paper in numbers: its worked example and its orders, simulated with the product's own key.

On one link of 400 Gb/s. In the worked example EP sends 32 MB and DP 128 MB; all coflows of an order are alike.
"""

from __future__ import annotations

import sys

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from hermod.graph.model import TrainingGraph
from hermod.sim import FAIR, HERMOD, POLICIES, examples, simulate

MOST_ERROR = 0.1  # per cent
#: Policy, and the milliseconds of EP and DP.
TIMES = ((FAIR, (1.28, 3.2)), (HERMOD, (0.64, 3.2)))


def orders() -> list[tuple[str, TrainingGraph, list[str]]]:
    """Name, graph, and the order that the paper gives. Case I is in both passes."""
    return [
        ("Figure C", examples.figure_c(), ["PP mb1 L5", "EP mb2 L6", "DP L7", "DP L8"]),
        ("Case I, forward", examples.case_1(), ["e1", "p1", "e2", "p2"]),
        ("Case I, backward", examples.case_1(backward=True), ["e1", "p1", "e2", "p2"]),
        ("Case II", examples.case_2(), ["e1", "p1", "e2", "p2", "d8", "d9"]),
        ("Case III", examples.case_3(), ["d1", "e'", "p'", "d2"]),
    ]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed."""
    given = parser(__doc__).parse_args()
    machine = describe()
    print(in_words(machine))
    results: list[Result] = []
    rows: list[list[str]] = []
    for policy, expected in TIMES:
        found = [seconds * 1e3 for seconds in simulate(examples.figure_a(), examples.LINK, policy).finish]
        for kind, took, paper in zip(("EP", "DP"), found, expected, strict=True):
            rows.append([f"{kind}, {policy.name}", f"{took:.4f}", f"{paper:.2f}"])
            results.append(Result(f"{kind}, {policy.name}", abs(took / paper - 1) * 100, MOST_ERROR, "% off"))
    print(table(["Figure A", "done after (ms)", "paper (ms)"], rows) + "\n")
    rows = []
    for name, graph, right in orders():
        for policy in POLICIES:
            served = [each.name for each in simulate(graph, examples.LINK, policy).finished()]
            rows.append([name, policy.name, " ".join(each.replace(" ", "-") for each in served)])
            if policy is HERMOD:
                wrong = sum(one != other for one, other in zip(served, right, strict=True))
                results.append(Result(f"{name}, Hermod", wrong, 0, "coflows out of order"))
    print(table(["who is done first", "", ""], rows) + "\n")
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
