"""Detects problems of a job on this host. `theseus status` shows them at once; ranks print those that persist."""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import Any

from theseus_py import _core
from theseus_py.agent.ipc.standing import verdicts_of
from theseus_py.agent.view import AgentView
from theseus_py.errors import TheseusError

__all__ = ["MONITORS_ATTRIBUTES", "Trouble", "policy_fault", "schedules_of"]

#: The monitor defines these when it first needs them (theseus_py/healing/publish.py), so a policy may name them before.
MONITORS_ATTRIBUTES = ("nic_health", "nic_ids", "nic_capacity", "healing")

# How long a problem may last before the ranks are told, to allow for starts, restarts and elections.
_START_UP_SECONDS = 35.0
_ELECTION_SECONDS = 15.0
_SETTLING_SECONDS = 2.0


def policy_fault(schedule: Mapping[str, Any], attributes: Mapping[str, list[float]]) -> str:
    """Returns why a schedule's policies cannot be evaluated with these attributes; empty where they can."""
    for which in ("usable", "score"):
        if not (text := schedule[which]):
            continue
        try:
            names = _core.check_policy(text)
            for name in names:
                if name not in attributes and name not in MONITORS_ATTRIBUTES:
                    close = difflib.get_close_matches(
                        name, [*attributes, "bytes", "count", "ranks", "hosts", "rails"], 1
                    )
                    hint = f"did you mean '{close[0]}'?" if close else "define it first"
                    return f"{which}: there is no attribute '{name}'; {hint}"
            if all(name in attributes for name in names):
                _core.check_policy(text, {name: attributes[name] for name in names})
        except TheseusError as error:
            return f"{which}: {error.message}"
    return ""


def schedules_of(agent: AgentView) -> list[dict[str, Any]]:
    """Returns the schedules, each with `verdicts` by size of communicator, and the `problem` why it cannot run."""
    context = agent.log.context
    if context is None:
        return []
    attributes = {each["name"]: each["values"] for each in context.attributes()}
    verdicts = verdicts_of(agent.rank_standings())
    schedules: list[dict[str, Any]] = context.schedules()
    for each in schedules:
        refusals = verdicts.get(each["id"], {})
        refusal = refusals[max(refusals)] if refusals and all(refusals.values()) else ""
        each["verdicts"] = [{"ranks": ranks, "refusal": text} for ranks, text in sorted(refusals.items())]
        each["problem"] = "" if each["removed"] else policy_fault(each, attributes) or refusal
    return schedules


class Trouble:
    """Determines why healing is unavailable. `warnings` holds other problems, by subject."""

    def __init__(self, agent: AgentView) -> None:
        self._agent = agent
        self._since: dict[str, float] = {}
        self._has_lasted = False
        self._seen: object = None
        self._policy_warning = ""
        self.warnings: dict[str, str] = {}

    @property
    def lost(self) -> str:
        """Why healing is unavailable. Start-up problems count only after they have persisted."""
        reason, seconds = self._loss()
        return "" if seconds == _START_UP_SECONDS and not self._has_lasted else reason

    def lasting(self, now: float) -> tuple[str, str]:
        """Returns the reason for lost healing and a warning, each only if it has persisted. Call it regularly."""
        reason, seconds = self._loss()
        lost = self._after(seconds, "loss", reason, now)
        self._has_lasted = bool(lost)
        policy = self._after(_SETTLING_SECONDS, "policy", self._unusable_policy(), now)
        return lost, policy or next(iter(self.warnings.values()), "")

    def _after(self, seconds: float, subject: str, text: str, now: float) -> str:
        if not text:
            self._since.pop(subject, None)
        return text if text and now - self._since.setdefault(subject, now) >= seconds else ""

    def _loss(self) -> tuple[str, float]:
        agent = self._agent
        ranks = next((each.problem for each in agent.rank_standings() if each.problem), "")
        if reason := agent.trouble or agent.log.frozen or ranks or agent.monitor_problem:
            return reason, _SETTLING_SECONDS
        if agent.members is None:
            return ("the agents of the job's hosts have not met" if agent.rank_pids else ""), _START_UP_SECONDS
        seconds = _ELECTION_SECONDS if agent.log.log_id else _START_UP_SECONDS
        missing = ", ".join(
            map(agent.name_of, sorted(agent.members.hosts - {agent.host, *agent.channel.connected})[:8])
        )
        if agent.replica is None or not agent.replica.has_quorum:
            return f"the agents have no quorum; out of reach: {missing or 'none'}", seconds
        # Only the leader is connected to all agents. Ranks install only what all of them have, so one host blocks all.
        if missing and agent.replica.is_leader:
            return f"no new schedule reaches the ranks of {missing}, whose agent is out of reach", seconds
        return ("" if agent.log.log_id else "the agents have not begun a log"), seconds

    def _unusable_policy(self) -> str:
        """Ranks may publish a schedule before its attributes, so the agent accepts it and warns if they stay
        missing.
        """
        log = self._agent.log
        if log.context is not None and self._seen != (log.log_id, log.position):
            self._seen = (log.log_id, log.position)
            attributes = {each["name"]: each["values"] for each in log.context.attributes()}
            faults = (
                (each["name"], policy_fault(each, attributes))
                for each in log.context.schedules()
                if not each["removed"]
            )
            self._policy_warning = next(
                (f"schedule '{name}' cannot run: {fault}" for name, fault in faults if fault), ""
            )
        return self._policy_warning
