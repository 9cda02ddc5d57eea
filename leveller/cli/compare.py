"""`leveller compare`: measures what the running jobs gain, by turning the levels off and on."""

from __future__ import annotations

import asyncio
import json
import math
import random
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated, Any, NamedTuple

import typer

from leveller.cli.console import Failure, out, say, table_of
from leveller.cli.options import ControllerOption, SecretOption, ask
from leveller.core.gain import Comparison, Round, compare

#: The default phase, in steps of the slowest job and at least in seconds.
_PHASE_STEPS, _LEAST_PHASE = 30, 30.0
#: A phase begins after this share of its length, in which the jobs adapt.
_SETTLING = 0.5
#: Lengths and order are drawn, or a job's period or a drift would favour one side in every round.
_JITTER = 0.25
#: Each query keeps the levels off for longer than this (leveller/controller/state.py).
_RENEW_SECONDS = 3.0
_VERDICTS = {
    "gain": "The worst job is faster with LEVELLER",
    "loss": "The worst job is slower with LEVELLER",
    "none": "No gain was measured for the worst job",
}

_SUBJECTS = ("suspend", "resume")

Status = dict[str, Any]


class _Phase(NamedTuple):
    steps: dict[str, int]  # of the jobs that share links
    seconds: float


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("compare")(command)


def command(
    controller: ControllerOption,
    secret: SecretOption = None,
    rounds: Annotated[int, typer.Option(help="Rounds of one phase without levels and one with.", min=2, max=100)] = 5,
    seconds: Annotated[
        float | None, typer.Option(help="Length of a phase; default: 30 steps of the slowest job.", min=1, max=86400)
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="As JSON.")] = False,
) -> None:
    """Turn all levels off and on in turns, and report what the running jobs gain.

    The levels return within seconds if the command is interrupted.
    """
    found = asyncio.run(Trial(lambda subject: ask(controller, secret, subject)).run(rounds, seconds))
    if as_json:
        say(json.dumps({**asdict(found), "verdict": found.worst.verdict}, indent=1))
        return
    table = table_of("job", "speed with LEVELLER over that without")
    for job, gain in found.jobs.items():
        table.add_row(job, gain.figures())
    out.print(table)
    worst = found.worst
    say(f"{_VERDICTS[worst.verdict]}: its progress rate is {worst.figures()}, in {worst.rounds} rounds.")


class Trial:
    """`ask` sends the query with a subject, and returns the controller's status."""

    def __init__(
        self,
        ask: Callable[[str], Awaitable[Status]],
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        seed: int | None = None,
    ) -> None:
        self._ask, self._sleep, self._random = ask, sleep, random.Random(seed)
        self._worth: dict[str, float] = {}  # of each job's step; fixed, so that only speeds are compared

    async def run(self, rounds: int, seconds: float | None) -> Comparison:
        """Runs the rounds on the jobs that share links. Raises Failure or ValueError."""
        status = await self._ask("status")
        if "now" not in status:
            raise Failure("this controller cannot turn its levels off: upgrade it")
        if status["suspended"]:
            raise Failure("another leveller compare has turned the levels off: wait for its end")
        steps = [job["ideal"] / job["rate"] for job in status["jobs"] if job["rivals"] and job["ideal"] and job["rate"]]
        if len(steps) < 2:
            raise Failure("no job with a rate shares a link with another: see leveller status, and try again later")
        length = seconds or max(_LEAST_PHASE, _PHASE_STEPS * max(steps))
        print(f"{rounds} rounds take {2 * rounds * (1 + _SETTLING) * length / 60:.0f} minutes.", file=sys.stderr)
        try:
            return compare(await self._rounds(rounds, length))
        finally:
            with suppress(Failure):  # the levels return by themselves
                await self._ask("resume")

    async def _rounds(self, count: int, length: float) -> list[Round]:
        orders = [_SUBJECTS if number % 2 else _SUBJECTS[::-1] for number in range(count)]
        self._random.shuffle(orders)
        found: list[Round] = []
        for number, order in enumerate(orders, 1):
            try:
                phases = {subject: await self._phase(subject, length) for subject in order}
            except Failure as error:
                if len(found) + count - number < 2:
                    raise
                print(f"Round {number} of {count} is left out: {error}", file=sys.stderr)
                await self._sleep(length if number < count else 0)
            else:
                found.append(self._round(phases["resume"], phases["suspend"]))
                print(f"Round {number} of {count} is done.", file=sys.stderr)
        return found

    def _round(self, *phases: _Phase) -> Round:
        """A job that makes steps in only one phase starves in the other, where it counts with half a step."""
        moving = {job for phase in phases for job, steps in phase.steps.items() if steps}
        levelled, plain = (
            {
                job: max(0.5, steps) * self._worth[job] / phase.seconds
                for job, steps in phase.steps.items()
                if job in moving
            }
            for phase in phases
        )
        return Round(levelled, plain)

    async def _phase(self, subject: str, length: float) -> _Phase:
        before = (await self._wait(subject, _SETTLING * length))[-1]
        answers = await self._wait(subject, length * self._random.uniform(1 - _JITTER, 1 + _JITTER))
        if any(each["suspended"] != (subject == "suspend") for each in answers):
            raise Failure("the levels were not as this command had set them")
        if answers[-1]["rounds"] <= before["rounds"]:
            raise Failure("the controller has restarted, or polls too seldom for such short phases")
        return self._between(before, answers[-1])

    async def _wait(self, subject: str, left: float) -> list[Status]:
        answers = [await self._ask(subject)]
        while left > 0:
            await self._sleep(min(left, _RENEW_SECONDS))
            left -= _RENEW_SECONDS
            answers.append(await self._ask(subject))
        return answers

    def _between(self, before: Status, after: Status) -> _Phase:
        completed = {job["job"]: job["completed"] for job in before["jobs"] if job["rivals"]}
        jobs = [
            job for job in after["jobs"] if job["ideal"] and job["completed"] >= completed.get(job["job"], math.inf)
        ]
        self._worth = {job["job"]: job["ideal"] / job["weight"] for job in jobs} | self._worth
        steps = {job["job"]: job["completed"] - completed[job["job"]] for job in jobs}
        return _Phase(steps, after["now"] - before["now"])
