"""`theseus diagnose`: says who holds a running job up."""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING, Annotated

import typer

from theseus_py.cli.console import Failure
from theseus_py.cli.jobs import JobOption, agent_of

if TYPE_CHECKING:
    from theseus_py.agent.client import AgentConnection
    from theseus_py.diagnosis.verdict import Verdict

_HELD_UP = 3  # the exit status
_SETTLE_SECONDS = 2.5
_POLL_SECONDS = 0.25


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("diagnose")(diagnose)


def diagnose(
    job: JobOption = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print the findings as JSON.")] = False,
) -> None:
    """Say who holds a running job up: a stopped rank, a skipped call, a late rank or a slow NIC.

    Run it on any host of the job. The exit status is 0 if nothing is wrong, and 3 if there are findings.
    """
    with agent_of(job) as agent:
        verdict = _settled_verdict(agent)
        print(json.dumps({"job": agent.job, **verdict.to_data()}, indent=2) if as_json else "\n".join(verdict.lines()))
    if verdict.findings:
        raise typer.Exit(_HELD_UP)


def _settled_verdict(agent: AgentConnection) -> Verdict:
    """Asks again for a while if a wait has only just begun."""
    import msgspec

    from theseus_py.diagnosis.evidence import Evidence
    from theseus_py.diagnosis.verdict import judge

    begin = time.monotonic()
    asked = 0.0
    while True:
        try:
            verdict = judge(msgspec.json.decode(agent.query("evidence"), type=Evidence), asked)
        except msgspec.DecodeError as error:
            raise Failure(f"the job's agents are of another release ({error}); use that release's command") from None
        if not verdict.undecided or time.monotonic() >= begin + _SETTLE_SECONDS:
            return verdict
        asked = time.monotonic() - begin
        time.sleep(_POLL_SECONDS)
