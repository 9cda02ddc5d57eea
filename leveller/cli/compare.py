"""`leveller compare`: measures what the running jobs gain, by turning the levels off and on."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import Annotated, Any

import typer

from leveller.cli.console import Failure, out, say, table_of
from leveller.cli.options import ControllerOption, SecretOption, ask
from leveller.core.gain import Comparison, Gain, Round, compare

#: The default phase, in ideal times of the slowest job and at least in seconds.
_PHASE_STEPS, _LEAST_PHASE = 40, 30.0
#: A phase begins after this share of its length, in which LEVELLER repays what jobs have lost without it.
_SETTLING = 0.75
#: Each query keeps the levels off for longer than this (leveller/controller/state.py).
_RENEW_SECONDS = 3.0
_VERDICTS = {
    "gain": "The worst job is faster with LEVELLER",
    "loss": "The worst job is slower with LEVELLER",
    "none": "No gain was measured for the worst job",
}

#: Sends the query with this subject, and returns the controller's status.
Asker = Callable[[str], Awaitable[dict[str, Any]]]


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("compare")(command)


def command(
    controller: ControllerOption,
    secret: SecretOption = None,
    rounds: Annotated[int, typer.Option(help="Rounds of one phase without levels and one with.", min=2, max=100)] = 5,
    seconds: Annotated[
        float | None, typer.Option(help="Length of a phase; default: 40 steps of the slowest job.", min=1, max=86400)
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="As JSON.")] = False,
) -> None:
    """Turn all levels off and on in turns, and report what the running jobs gain.

    The levels return within seconds if the command is interrupted.
    """
    found = asyncio.run(measure(lambda subject: ask(controller, secret, subject), rounds, seconds))
    if as_json:
        say(json.dumps({**asdict(found), "verdict": found.worst.verdict}, indent=1))
        return
    table = table_of("job", "speed with LEVELLER over that without")
    for job, gain in found.jobs.items():
        table.add_row(job, _in_words(gain))
    out.print(table)
    if found.left_out:
        say(f"Left out, for lack of steps in some phase or of an ideal time: {', '.join(found.left_out)}")
    say(f"{_VERDICTS[found.worst.verdict]}: its progress rate is {_in_words(found.worst)}.")


def _in_words(gain: Gain) -> str:
    return f"{gain.ratio:.2f} times ({gain.low:.2f} to {gain.high:.2f} with 95 % confidence)"


async def measure(
    asker: Asker, rounds: int, seconds: float | None, sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
) -> Comparison:
    """Runs the rounds on the jobs that share links. Raises Failure or ValueError."""
    status = await asker("status")
    if "now" not in status:
        raise Failure("this controller cannot turn its levels off: upgrade it")
    ideals = {job["job"]: job["ideal"] for job in status["jobs"] if job["rivals"] and job["ideal"]}
    if not ideals:
        raise Failure("no job with an ideal time shares a link with another: see leveller status, and try again later")
    length = seconds or max(_LEAST_PHASE, _PHASE_STEPS * max(ideals.values()))
    print(f"{rounds} rounds take {2 * rounds * (1 + _SETTLING) * length / 60:.0f} minutes.", file=sys.stderr)

    async def wait(subject: str, left: float) -> dict[str, Any]:
        while True:
            answer = await asker(subject)
            if left <= 0:
                return answer
            await sleep(min(left, _RENEW_SECONDS))
            left -= _RENEW_SECONDS

    async def phase(subject: str) -> dict[str, float]:
        return _speeds(await wait(subject, _SETTLING * length), await wait(subject, length))

    found = []
    for number in range(rounds):
        plain = await phase("suspend")
        found.append(Round(await phase("resume"), plain))
        print(f"Round {number + 1} of {rounds} is done.", file=sys.stderr)
    return compare(found, ideals)


def _speeds(before: dict[str, Any], after: dict[str, Any]) -> dict[str, float]:
    """Returns the steps per second of the jobs that share links."""
    completed = {job["job"]: job["completed"] for job in before["jobs"] if job["rivals"]}
    jobs = (job for job in after["jobs"] if job["job"] in completed)
    return {job["job"]: (job["completed"] - completed[job["job"]]) / (after["now"] - before["now"]) for job in jobs}
