"""Waits until the ranks have applied a command's change to the job log, so that success means the change took
effect.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from theseus_py.cli.console import Failure

if TYPE_CHECKING:
    from theseus_py.agent.client import AgentConnection

__all__ = ["Refused", "WaitOption", "await_effect"]

WaitOption = Annotated[
    bool,
    typer.Option(
        "--wait/--no-wait", help="Wait until this host's ranks have applied the change, or only append it to the log."
    ),
]

_TAKE_SECONDS = 30.0  # ranks verify a plan before they accept it
_INSTALL_SECONDS = 2.5  # ranks report once a second
_HELD_BACK_SECONDS = 10.0
_BUSY_AGREEMENTS = 5  # ranks that agree this often without installing are blocked, not idle
_POLL_SECONDS = 0.05


class Refused(Failure):
    """No communicator of this host can run a schedule."""


def await_effect(agent: AgentConnection, schedule: str | None = None) -> str:
    """Waits until the ranks have read the current log and checked `schedule`. Returns a remark for the success line.

    Raises Failure if the ranks do not follow the log.
    """
    status = agent.status()
    position, deadline = status["position"], time.monotonic() + _TAKE_SECONDS
    while awaited := _awaited(status, position, schedule):
        if time.monotonic() > deadline:
            raise Failure(f"it is in the job's log, but {awaited}; see: theseus status")
        time.sleep(_POLL_SECONDS)
        status = agent.status()
    began, agreements = time.monotonic(), _agreements(status)
    while not _is_installed(status, position):
        waited = time.monotonic() - began
        if waited > _INSTALL_SECONDS and _agreements(status) - agreements < _BUSY_AGREEMENTS:
            return "; the ranks hold it, and install it when they make requests that it can affect"
        if waited > _HELD_BACK_SECONDS:
            why = status["healing_lost"] or "ranks of another host have not got it; see theseus status there"
            raise Failure(f"it is in the job's log, but the ranks cannot install it: {why}")
        time.sleep(_POLL_SECONDS)
        status = agent.status()
    return ""


def _agreements(status: dict[str, Any]) -> int:
    return max((rank["agreements"] for each in status["communicators"] for rank in each["local"]), default=0)


def _is_installed(status: dict[str, Any], position: int) -> bool:
    """One communicator is enough, because others may stay idle forever."""
    ranks = [each["local"] for each in status["communicators"]]
    return not status["following"] or any(all(rank["installed"] >= position for rank in local) for local in ranks)


def _awaited(status: dict[str, Any], position: int, name: str | None) -> str:
    """Describes what is still pending; empty once the ranks have applied the log up to `position`."""
    following = status["following"]
    if problem := status["frozen"] or next((each["problem"] for each in following if each["problem"]), ""):
        raise Failure(f"it has no effect on the ranks: {problem}")
    if any(each["read"] < position for each in following) or (status["communicators"] and not following):
        return "the ranks have not read it yet"
    schedule = next((each for each in status["schedules"] if each["name"] == name and not each["removed"]), None)
    if schedule is None or not following:
        return ""
    refusals = {each["ranks"]: each["refusal"] for each in schedule["verdicts"]}
    if not all(refusals.values()):
        return ""
    sizes = {each["ranks"] for each in status["communicators"]}
    if sizes and sizes <= refusals.keys():
        raise Refused(f"no communicator of this host can run schedule '{name}': {refusals[max(sizes)]}")
    return "no communicator has made the schedule ready yet"
