"""Counts the outcomes of the monitor's simulations over many seeds, and exits with 1 if a healthy part was named.

usage: PYTHONPATH=.:tests python -m unit.python.monitor_seeds steady|training|bursts FIRST-LAST
"""

from __future__ import annotations

import sys
from collections import defaultdict

from unit.python import test_healing_simulation, test_healing_training

WRONG = "a healthy part is named"


def steady(seed: int) -> str:
    test_healing_simulation.simulate(seed, changes_leader=seed % 3 == 0)
    return "right"


def training(seed: int) -> str:
    return in_words(*test_healing_training.simulate(seed))


def bursts(seed: int) -> str:
    return in_words(*test_healing_training.simulate_short_bursts(seed))


def in_words(steps: float, seconds: float) -> str:
    limits = (f"within {3 * n} steps or {2 * n} s" for n in (1, 2) if steps <= 3 * n or seconds <= 2 * n)
    return f"right, named {next(limits, 'later')}"


def main(kind: str, seeds: str) -> int:
    first, last = map(int, seeds.split("-"))
    outcomes = defaultdict(list)
    for seed in range(first, last + 1):
        try:
            outcome = {"steady": steady, "training": training, "bursts": bursts}[kind](seed)
        except AssertionError as error:
            outcome = WRONG if str(error).startswith("the healthy") else str(error).partition(":")[0]
        outcomes[outcome].append(seed)
    for outcome, its in sorted(outcomes.items()):
        print(f"{len(its):5} {outcome}; first seeds:", *its[:10])
    return int(WRONG in outcomes)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
