"""Collects the evidence from all agents, which `theseus diagnose` or the leader judges (theseus_py/diagnosis)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Container, Iterable, Sequence

import msgspec

from theseus_py.agent.ipc.calls import CallWatch
from theseus_py.agent.view import AgentView
from theseus_py.diagnosis.evidence import Evidence, Host, Late
from theseus_py.finding import Finding

__all__ = ["collect", "examine", "report_of"]


def report_of(agent: AgentView, pages: Iterable[CallWatch], late: Iterable[Late] = ()) -> Host:
    """Returns this host's report."""
    now = time.monotonic_ns()
    return Host(agent.host, agent.name_of(agent.host), tuple(each.report(now) for each in pages), tuple(late))


async def _ask(agent: AgentView, excused: Container[str] = ()) -> tuple[list[bytes], tuple[str, ...]]:
    """Returns the hosts' reports as JSON, and the names of those that are silent."""
    rows = [] if agent.members is None else agent.members.rows
    hosts = [host for host, _ in rows if host not in excused or agent.channel.is_connected(host)]
    reports = await agent.inquiry.ask(hosts)
    return list(reports.values()), tuple(agent.name_of(h) for h in hosts if h not in reports and h not in excused)


async def examine[Result](agent: AgentView, excused: Container[str], judge: Callable[[Evidence], Result]) -> Result:
    """Judges on a thread, so that Raft goes on. `excused` hosts have finished or are alive, even if silent."""
    reports, silent = await _ask(agent, excused)
    decode = msgspec.json.Decoder(Host).decode
    return await asyncio.to_thread(lambda: judge(Evidence(tuple(decode(each) for each in reports), silent)))


async def collect(agent: AgentView, findings: Sequence[Finding]) -> bytes:
    """Returns an `Evidence` as JSON. The reports are not decoded, which would stall the agent of a large job."""
    reports, silent = await _ask(agent)
    monitor = agent.describe_monitor()
    unwatched = "THESEUS_HEALING is off" if monitor is None else agent.monitor_problem
    if agent.replica is None or not agent.replica.has_quorum:
        unwatched = unwatched or "the job's agents have no quorum"
    return msgspec.json.encode({
        "hosts": [msgspec.Raw(each) for each in reports],
        "unanswered": silent,
        "slow_nics": [] if monitor is None else monitor.get("slow", []),
        "causes": [] if monitor is None else monitor.get("causes", []),
        "unwatched": unwatched,
        "listed": findings,
    })  # fmt: skip
