"""Publishes proposals for trial, and removes those that the job has measured to be slower."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from theseus_py.agent.client import AgentConnection, plan_record
from theseus_py.anytime.sources import Proposal, Skipped, Source
from theseus_py.anytime.verdicts import schedule_named, verdict_on
from theseus_py.errors import InvalidArgument, RemoteError

_TRIAL_PREFIX = "tune/"  # kTrialPrefix in csrc/context/record.h
_POLL_SECONDS = 0.1
# How long a schedule that the job does not try holds up the next one, or the end.
_PATIENCE_SECONDS = 30.0
_LONGEST_LABEL = 64


@dataclass(frozen=True)
class Event:
    """A change. Times are in seconds; `other` is the fastest alternative that the job has measured."""

    kind: Literal["published", "running", "replaced", "withdrawn", "refused", "skipped", "untried", "ended"]
    name: str = ""
    reason: str = ""
    predicted: float | None = None
    bound: float | None = None
    measured: float | None = None
    other: float | None = None


@dataclass
class _Published:
    collective: str
    ranks: int
    since: float
    tried: bool = False
    has_run: bool = False
    decided: bool = False


def follow(agent: AgentConnection, sources: Sequence[Source], time_limit: float | None = None) -> Iterator[Event]:
    """Yields events until the sources are exhausted and all is decided, the time is up, or the job has ended.

    Schedules that are still on trial stay in the job, whose ranks finish the trials by themselves.
    """
    published: dict[str, _Published] = {}
    began = time.monotonic()
    try:
        while time_limit is None or time.monotonic() - began < time_limit:
            status = agent.status()
            if not status["ranks"] and status["log_id"]:
                break
            yield from _judge(agent, status, published)
            patient = [each for each in published.values() if time.monotonic() - each.since < _PATIENCE_SECONDS]
            busy = {each.collective for each in patient if not each.tried}
            pending = busy or any(each.tried and not each.decided for each in published.values())
            if not pending and all(source.exhausted for source in sources):
                yield from (Event("untried", name) for name, each in published.items() if not each.tried)
                return
            for source in sources:
                for found in source.poll(status, busy):
                    yield _publish(agent, status, found, published)
            time.sleep(_POLL_SECONDS)
        else:
            return
    except RemoteError:  # the agent ends with its ranks
        pass
    yield Event("ended")


def _publish(
    agent: AgentConnection, status: dict[str, Any], found: Proposal | Skipped, published: dict[str, _Published]
) -> Event:
    if isinstance(found, Skipped):
        return Event("skipped", found.label, found.reason)
    record, body = plan_record(found.plan)
    label = re.sub(r"[^A-Za-z0-9_.-]+", "-", found.label).strip("-")[:_LONGEST_LABEL]
    name = f"{_TRIAL_PREFIX}{label}.{record['plan_hash'] >> 32:08x}"
    # An earlier run of this command may have left it there.
    if name not in published and not schedule_named(status, name):
        try:
            agent.append({**record, "name": name, "usable": found.policy}, body)
        except InvalidArgument as error:
            return Event("refused", name, error.message)
    published.setdefault(name, _Published(found.plan.collective, found.plan.ranks, time.monotonic()))
    return Event("published", name, predicted=found.predicted, bound=found.bound)


def _judge(agent: AgentConnection, status: dict[str, Any], published: dict[str, _Published]) -> Iterator[Event]:
    for name, each in list(published.items()):
        verdict = verdict_on(status, name, each.ranks)
        each.tried = verdict.state != "untried"
        each.decided = verdict.state == "running" and verdict.settled
        if verdict.state == "running" and not each.has_run:
            each.has_run = True
            yield Event("running", name, measured=verdict.seconds, other=verdict.best_other)
        elif verdict.state in ("slower", "refused"):
            del published[name]
            if schedule_named(status, name):
                agent.append({"kind": "removal", "name": name})
            if verdict.refusal:
                yield Event("refused", name, verdict.refusal)
            else:
                superseded = verdict.winner in published and published[verdict.winner].since > each.since
                kind: Literal["replaced", "withdrawn"] = "replaced" if superseded else "withdrawn"
                yield Event(kind, name, measured=verdict.seconds, other=verdict.best_other)
