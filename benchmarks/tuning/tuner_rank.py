"""One rank of tuner.py: lets the tuner settle, and then times every variant on a communicator of its own."""

from __future__ import annotations

import argparse
import itertools
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from theseus_py import Communicator, _core, spawn

LOWERINGS = ("", "+hpds", "+hpds-unshared", "+hpds-fewest")
PIECES = ("", "+32K", "+8K")
FINALISTS = 5
MOST_ITERATIONS = 200_000
FROM_ITERATION, ITERATIONS = 20, 120
MOST_CALLS_AFTER_CHANGE = 4000


class Case:
    """One collective of one size, and communicators that run it."""

    def __init__(self, world: Communicator, collective: str, size: int) -> None:
        self.world, self.collective, self.size = world, collective, size
        self.count = size // 4 // (world.ranks if collective == "AllGather" else 1)
        self._send, self._recv = np.ones(self.count, np.float32), np.zeros(size // 4, np.float32)
        self._file = Path(os.environ["THESEUS_TUNE_FILE"])

    def call_on(self, communicator: Communicator) -> Callable[[], object]:
        method = communicator.all_gather if self.collective == "AllGather" else communicator.all_reduce
        return lambda: method(self._send, self._recv)

    def communicator(self, variant: str | None = None, shape: str = "") -> Communicator:
        """A new communicator that tunes afresh, or that the tuning file pins to `variant`."""
        if self.world.rank == 0:
            line = f"{shape} {self.collective} {self.size} {variant} 0\n" if variant else ""
            self._file.write_text(f"theseus-tuning 1\n{line}")
        made = self.world.split(0, self.world.rank)
        assert made is not None
        return made

    def shape(self) -> str:
        """The name under which the tuner has stored its result; on rank 0."""
        return self._file.read_text().splitlines()[-1].split()[0] if self.world.rank == 0 else ""

    def time(self, communicator: Communicator, calls: int) -> float:
        """Seconds a call, on the slowest rank."""
        call = self.call_on(communicator)
        call()
        began = time.perf_counter()
        for _ in range(calls):
            call()
        seconds = np.array([(time.perf_counter() - began) / calls])
        self.world.all_reduce(seconds, op="max")
        return float(seconds[0])


def tune(case: Case, communicator: Communicator) -> dict[str, Any]:
    """Runs the collective until the tuner has settled, and for ITERATIONS at least. Returns how that went."""
    call = case.call_on(communicator)
    before = communicator.explain(case.collective, case.count)
    found: dict[str, Any] = {"default": before.chosen, "choices": [], "seconds": []}
    for iteration in range(1, MOST_ITERATIONS):
        began = time.perf_counter()
        call()
        found["seconds"].append(time.perf_counter() - began)
        now = communicator.explain(case.collective, case.count)
        found["choices"].append(now.chosen)
        measured = [each for each in now.candidates if each.measured]
        if len(measured) > 1 and "first_trials" not in found:
            found |= {"first_trials": before.trials, "first_candidates": len(measured)}
        if now.settled and "iterations" not in found:
            found |= {"iterations": iteration, "candidates": len(measured)}
        if now.settled and iteration >= ITERATIONS:
            return found | {"chosen": now.chosen, "in_use": sorted(set(found["choices"][FROM_ITERATION - 1 :]))}
        before = now
    raise RuntimeError("the tuner does not settle")


def tune_afresh(case: Case) -> dict[str, Any]:
    """The same on a new communicator."""
    with case.communicator() as communicator:
        return tune(case, communicator)


def tune_across_change(case: Case, rate_before: float) -> dict[str, Any]:
    """Lets the tuner settle on faster NICs, slows them down without telling it, and runs until it has settled anew."""
    host = os.environ["THESEUS_HOST"]
    rate = _core.nic_rate(host, 0, False)
    _core.set_nic_rate(host, 0, rate_before)
    with case.communicator() as communicator:
        found = tune(case, communicator)
        call, before = case.call_on(communicator), communicator.explain(case.collective, case.count)
        _core.set_nic_rate(host, 0, rate)
        began, seconds = time.perf_counter(), float("inf")
        # No other call comes in between: a paced rail would charge that one for the bytes of the timed call.
        for _ in range(MOST_CALLS_AFTER_CHANGE):
            call()
            now = communicator.explain(case.collective, case.count)
            if now.settled and now.trials > before.trials:
                seconds = time.perf_counter() - began
                break
    return found | {"before": before.chosen, "chosen": now.chosen, "in_use": [], "followed": seconds}


def time_everything(case: Case, shape: str, seconds: float) -> dict[str, float]:
    """Times every variant that the tuner could choose; those of a hopeless algorithm only once."""
    usable = [each.algorithm for each in case.world.explain(case.collective, case.count).candidates if each.usable]
    times: dict[str, float] = {}
    for lowering, piece, algorithm in itertools.product(LOWERINGS, PIECES, usable):
        variant = algorithm + lowering + piece
        if variant != algorithm and times[algorithm] > 2 * min(times.values()):
            continue
        with case.communicator(variant, shape) as communicator:
            once = case.time(communicator, 1)
            if communicator.explain(case.collective, case.count).settled:  # else the tuner has no such variant here
                times[variant] = min(case.time(communicator, max(1, round(seconds / once))) for _ in range(2))
    return times


def compare(case: Case, runs: int, rounds: int, seconds: float, rate_before: float) -> None:
    """Reports the tuner's choices, and batches of `seconds` each of them and of the fastest variants."""
    tuned = [tune_across_change(case, rate_before) if rate_before else tune_afresh(case) for _ in range(runs)]
    shape = case.shape()
    times = time_everything(case, shape, seconds / 2)
    finalists = sorted(times, key=lambda variant: times[variant])[:FINALISTS]
    choices = {
        name for each in tuned for name in (each["default"], each["chosen"], each.get("before"), *each["in_use"])
    }
    variants = sorted({*finalists, *filter(None, choices)})
    communicators = {variant: case.communicator(variant, shape) for variant in variants}
    calls = max(1, round(seconds / times[finalists[0]]))
    order = np.random.default_rng(1)
    batches = [
        (variant, number, case.time(communicators[variant], calls))
        for number in range(rounds)
        for variant in order.permutation(variants).tolist()
    ]
    for communicator in communicators.values():
        communicator.destroy()
    if case.world.rank == 0:
        spawn.report("case", tuned=tuned, everything=times, batches=batches)


def time_to_execution(case: Case, requests: int) -> None:
    """Reports the median time from a call to its first instruction, after any trials have ended."""
    world = case.world
    call = case.call_on(world)
    call()
    while world.explain(case.collective, case.count).settled is False:
        call()
    world._core.record_tte(requests)
    for _ in range(requests):
        call()
    spawn.report("tte", ns=float(np.median(np.frombuffer(world._core.take_tte()[0], np.uint32))))


def main() -> None:
    """Entry point of a rank."""
    parser = argparse.ArgumentParser()
    parser.add_argument("collective")
    parser.add_argument("size", type=int)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=0.02)
    parser.add_argument("--rate-before", type=float, default=0)
    parser.add_argument("--tte", type=int, default=0)
    given = parser.parse_args()
    with Communicator.from_env() as world:
        case = Case(world, given.collective, given.size)
        if given.tte:
            time_to_execution(case, given.tte)
        else:
            compare(case, given.runs, given.rounds, given.seconds, given.rate_before)
        world.barrier()
