"""The part of an agent's state that status queries and fault detection read."""

from __future__ import annotations

from typing import Any, Protocol

from theseus_py.agent.ipc.reports import RankReport
from theseus_py.agent.ipc.standing import Standing
from theseus_py.agent.peers.bodies import Bodies
from theseus_py.agent.peers.channel import Channel
from theseus_py.agent.peers.inquiry import Inquiry
from theseus_py.agent.raft.job import JobState
from theseus_py.agent.raft.members import Members
from theseus_py.agent.raft.replica import Replica


class AgentView(Protocol):
    """`Agent` implements this interface and documents its members."""

    job: str
    host: str
    address: str
    channel: Channel
    inquiry: Inquiry
    bodies: Bodies
    log: JobState
    members: Members | None
    replica: Replica | None
    trouble: str | None

    @property
    def rank_pids(self) -> list[int]: ...

    @property
    def monitor_problem(self) -> str: ...

    @property
    def left_by(self) -> frozenset[str]: ...

    def describe_monitor(self) -> dict[str, Any] | None: ...

    def name_of(self, host: str) -> str: ...

    def rank_reports(self) -> list[tuple[float, RankReport]]: ...

    def rank_standings(self) -> list[Standing]: ...
