"""The agent's status."""

from __future__ import annotations

import os
import time
from typing import Any

import msgspec

from theseus_py.agent.ipc.reports import communicators_of
from theseus_py.agent.trouble import Trouble, schedules_of
from theseus_py.agent.view import AgentView
from theseus_py.diagnosis.network import listed_of
from theseus_py.finding import Finding, worst_first

__all__ = ["status_of"]


def status_of(agent: AgentView, watch: Trouble, listed: list[Finding]) -> dict[str, Any]:
    """Returns everything that `theseus status` shows."""
    replica, log, members = agent.replica, agent.log, agent.members
    monitor = agent.describe_monitor()
    return {
        "job": agent.job,
        "host": agent.host,
        "pid": os.getpid(),
        "address": agent.address,
        "ranks": agent.rank_pids,
        "members": []
        if members is None
        else [
            {
                "host": host,
                "address": address,
                "votes": host in members.voters,
                "connected": host == agent.host or host in agent.channel.connected,
            }
            for host, address in members.rows
        ],
        "has_quorum": replica is not None and replica.has_quorum,
        "leader": None if replica is None or not replica.has_quorum else replica.leader,
        "term": 0 if replica is None else replica.term,
        "log_id": log.log_id,
        "position": log.position,
        "readable": log.written,
        "frozen": agent.trouble or log.frozen,
        "healing_lost": watch.lost,
        "warnings": list(watch.warnings.values()),
        "following": [{"read": each.read, "problem": each.problem} for each in agent.rank_standings()],
        "schedules": schedules_of(agent),
        "attributes": [] if log.context is None else log.context.attributes(),
        "communicators": communicators_of(agent.rank_reports(), time.monotonic()),
        "monitor": monitor,
        "findings": msgspec.to_builtins(worst_first([*listed, *listed_of(monitor or {})])),
        "missing_plans": [f"{each:016x}" for each in agent.bodies.missing],
    }
