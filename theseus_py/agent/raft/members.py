"""The members of a job: each host's agent, its address, and the shared secret."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from theseus_py.agent.peers.channel import Address
from theseus_py.agent.raft.replica import voters_of

__all__ = ["Members"]

_SHORTEST_SECRET = 16


@dataclass(frozen=True)
class Members:
    """The member list has the same order on every host. The first members are the voters."""

    secret: bytes = field(repr=False)
    rows: tuple[tuple[str, str], ...]  # host, address

    @classmethod
    def of(cls, secret: bytes, rows: list[tuple[str, str]]) -> Members:
        """Validates a member list. Raises ValueError for a short secret, a duplicate host or an invalid address."""
        if len(secret) < _SHORTEST_SECRET:
            raise ValueError(f"a job's secret has at least {_SHORTEST_SECRET} bytes")
        if len({host for host, _ in rows}) != len(rows):
            raise ValueError("a host appears twice in the member list")
        for _, address in rows:
            Address.parse(address)
        return cls(secret, tuple(rows))

    @classmethod
    def from_saved(cls, saved: Any) -> Members | None:
        """Returns what `to_save` gave; None for anything else."""
        try:
            return cls.of(bytes.fromhex(saved["secret"]), [(host, address) for host, address in saved["rows"]])
        except (TypeError, KeyError, ValueError, AttributeError):
            return None

    def to_save(self) -> dict[str, Any]:
        return {"secret": self.secret.hex(), "rows": self.rows}

    @cached_property
    def hosts(self) -> frozenset[str]:
        return frozenset(host for host, _ in self.rows)

    @cached_property
    def voters(self) -> list[str]:
        return voters_of([host for host, _ in self.rows])

    def address_of(self, host: str) -> str | None:
        return dict(self.rows).get(host)

    def to_dial(self, host: str) -> dict[str, Address]:
        """Returns the agents that a host's agent connects to: the voters that precede it."""
        place = [each for each, _ in self.rows].index(host)
        before = {each for each, _ in self.rows[:place]}
        return {each: Address.parse(address) for each, address in self.rows if each in before and each in self.voters}
