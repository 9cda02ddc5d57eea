"""Collects the evidence for `theseus diagnose` from all agents. The command judges it (theseus_py/diagnosis)."""

from __future__ import annotations

import time
from collections.abc import Iterable

import msgspec

from theseus_py.agent.ipc.server import Client
from theseus_py.agent.peers.inquiry import Inquiry
from theseus_py.agent.view import AgentView
from theseus_py.diagnosis.evidence import Host

__all__ = ["collect", "report_of"]


def report_of(host: str, name: str, ranks: Iterable[Client]) -> bytes:
    """Returns this host's report, a `Host` as JSON."""
    now = time.monotonic_ns()
    processes = tuple(client.calls.report(now) for client in ranks if client.calls is not None)
    return msgspec.json.encode(Host(host, name, processes))


async def collect(agent: AgentView, inquiry: Inquiry) -> bytes:
    """Returns an `Evidence` as JSON. The reports are not decoded, which would stall the agent of a large job."""
    addresses = {} if agent.members is None else dict(agent.members.rows)
    reports = await inquiry.ask(addresses)
    silent = [host for host in addresses if host not in reports]
    monitor = agent.describe_monitor()
    unwatched = "THESEUS_HEALING is off" if monitor is None else agent.monitor_problem
    if agent.replica is None or not agent.replica.has_quorum:
        unwatched = unwatched or "the job's agents have no quorum"
    return msgspec.json.encode({
        "hosts": [msgspec.Raw(each) for each in reports.values()],
        "unanswered": [agent.name_of(host) for host in silent],
        "slow_nics": [] if monitor is None else monitor.get("slow", []),
        "causes": [] if monitor is None else monitor.get("causes", []),
        "unwatched": unwatched,
    })  # fmt: skip
