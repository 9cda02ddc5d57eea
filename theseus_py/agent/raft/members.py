"""The members of a job: each host's agent, its address, and the shared secret.

Each communicator reports its own hosts (csrc/hot_swap/membership.h), and agents merge all lists that they hear of. The
merge is commutative, associative and idempotent, so all agents that communicators connect end with the same list.

Payload of MEMBERS, little-endian, `text` as in ipc/wire.py:

    text secret, u32 number, number x (text host, text address); then, optionally,
    u64 when the secret was made, u64 when the order was made, u32 ranks, u32 ordered hosts,
    number x u32 version of the address
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from theseus_py.agent.ipc.wire import BadFrame, Packer, Unpacker
from theseus_py.agent.peers.channel import Address
from theseus_py.agent.raft.replica import voters_of

__all__ = ["Members"]

_SHORTEST_SECRET = 16
_MOST_HOSTS = 65536
_UNDATED = (1 << 64) - 1


@dataclass(frozen=True)
class Members:
    """The member list has the same order on every host. The first members are the voters.

    The first `ordered` hosts are those of the oldest of the largest communicators, of `ranks` ranks, in the order in
    which its schedules number them. The others follow by name.
    """

    secret: bytes = field(repr=False)
    rows: tuple[tuple[str, str], ...]  # host, address
    made: int = _UNDATED  # the oldest secret stays, so that a new communicator does not disturb the agents
    order_made: int = _UNDATED
    ranks: int = 0
    ordered: int = 0
    versions: tuple[int, ...] = ()  # by row; an agent raises its own when its address changes

    @classmethod
    def of(cls, secret: bytes, rows: list[tuple[str, str]]) -> Members:
        """Validates a member list. Raises ValueError for a short secret, a duplicate host or an invalid address."""
        if len(secret) < _SHORTEST_SECRET:
            raise ValueError(f"a job's secret has at least {_SHORTEST_SECRET} bytes")
        if len({host for host, _ in rows}) != len(rows):
            raise ValueError("a host appears twice in the member list")
        for _, address in rows:
            Address.parse(address)
        return cls(secret, tuple(rows), ordered=len(rows), versions=(0,) * len(rows))

    @classmethod
    def decode(cls, payload: bytes) -> Members:
        """Parses the payload of MEMBERS. Raises ValueError."""
        try:
            reader = Unpacker(payload)
            secret, count = reader.raw(), reader.u32()
            if not 0 < count <= _MOST_HOSTS:
                raise ValueError(f"a member list has 1 to {_MOST_HOSTS} hosts")
            members = cls.of(secret, [(reader.text(), reader.text()) for _ in range(count)])
            if len(payload) == len(members._head().take()):
                return members
            made, order_made, ranks, ordered = reader.u64(), reader.u64(), reader.u32(), reader.u32()
            versions = tuple(reader.u32() for _ in range(count))
            reader.end()
        except BadFrame as error:
            raise ValueError(f"invalid member list: {error}") from None
        return cls(secret, members.rows, made, order_made, ranks, min(ordered, count), versions)

    def _head(self) -> Packer:
        packer = Packer().text(self.secret).u32(len(self.rows))
        for host, address in self.rows:
            packer.text(host).text(address)
        return packer

    def encode(self) -> bytes:
        packer = self._head().u64(self.made).u64(self.order_made).u32(self.ranks).u32(self.ordered)
        for version in self.versions:
            packer.u32(version)
        return packer.take()

    @classmethod
    def from_saved(cls, saved: Any) -> Members | None:
        """Returns what `to_save` gave, also in an earlier release; None for anything else."""
        try:
            if "list" in saved:
                return cls.decode(bytes.fromhex(saved["list"]))
            return cls.of(bytes.fromhex(saved["secret"]), [(host, address) for host, address in saved["rows"]])
        except (TypeError, KeyError, ValueError, AttributeError):
            return None

    def to_save(self) -> dict[str, Any]:
        return {"secret": self.secret.hex(), "rows": self.rows, "list": self.encode().hex()}

    def merge(self, other: Members) -> Members:
        """Returns the list of the hosts of both. Of two undated secrets, this one stays."""
        senior = min(self, other, key=lambda each: (each.made, b"" if each.made == _UNDATED else each.secret))
        largest = min(self, other, key=lambda each: (-each.ranks, each.order_made, -each.ordered, each._order))
        newest: dict[str, tuple[int, str]] = {}
        for each in (self, other):
            for (host, address), version in zip(each.rows, each.versions, strict=True):
                newest[host] = max(newest.get(host, (0, "")), (version, address))
        hosts = [*largest._order, *sorted(newest.keys() - set(largest._order))]
        rows, versions = tuple((host, newest[host][1]) for host in hosts), tuple(newest[host][0] for host in hosts)
        return Members(senior.secret, rows, senior.made, largest.order_made, largest.ranks, largest.ordered, versions)

    def with_address(self, host: str, address: str) -> Members:
        """Returns a list in which a member has this address, and that prevails over this one."""
        if self.address_of(host) == address:
            return self
        place = [each for each, _ in self.rows].index(host)
        rows, versions = list(self.rows), list(self.versions)
        rows[place], versions[place] = (host, address), versions[place] + 1
        return replace(self, rows=tuple(rows), versions=tuple(versions))

    @property
    def _order(self) -> list[str]:
        return [host for host, _ in self.rows[: self.ordered]]

    @cached_property
    def group_secret(self) -> bytes:
        """The secret of the Raft group. It depends on the rows, so agents that count other voters never connect."""
        return hashlib.sha256(self._head().take()).digest()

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
