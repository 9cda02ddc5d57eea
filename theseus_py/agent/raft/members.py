"""The members of a job: each host's agent, its address, and the shared secret.

Each communicator reports its own hosts (csrc/hot_swap/membership.h), and agents merge all lists that they hear of. The
merge is commutative, associative and idempotent, so all agents that communicators connect end with the same list.

A host leaves when no living communicator connects it any more (census.py), or at once when a communicator that had it
is replaced by one without it (csrc/hot_swap/succession.h). Its *life* counts how often it has left and come back, so it
is odd while the host is gone, and the merge takes the highest. Only a host's own agent brings it back.

Payload of MEMBERS, little-endian, `text` as in ipc/wire.py:

    text secret, u32 number, number x (text host, text address); then, optionally,
    u64 when the secret was made, u64 when the order was made, u32 ranks, u32 ordered hosts,
    number x u32 version of the address; then, optionally,
    u64 when the ordering communicator replaced another, u32 number, number x (text host, u32 life),
    u32 number, number x text host of the order; then, optionally,
    u64 number of the census, u32 number, number x text host that it has counted

or a rank's notice of hosts that have left:

    text "", text payload of the list that the rank knows, u32 number, number x text host
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from theseus_py.agent.ipc.wire import BadFrame, Packer, Unpacker
from theseus_py.agent.peers.channel import Address
from theseus_py.agent.raft.replica import voters_of

__all__ = ["Members"]

_SHORTEST_SECRET = 16
_MOST_HOSTS = 65536
_MOST_LIVES = 1 << 31
_UNDATED = (1 << 64) - 1


@dataclass(frozen=True)
class Members:
    """The member list has the same order on every host. The first members are the voters.

    The first `ordered` hosts are those of the oldest of the largest communicators, of `ranks` ranks, in the order in
    which its schedules number them. The others follow by name. Where communicators replace each other, the newest
    gives the order, whatever its size.
    """

    secret: bytes = field(repr=False)
    rows: tuple[tuple[str, str], ...]  # host, address
    made: int = _UNDATED  # the oldest secret stays, so that a new communicator does not disturb the agents
    order_made: int = _UNDATED
    ranks: int = 0
    ordered: int = 0
    versions: tuple[int, ...] = ()  # by row; an agent raises its own when its address changes
    succeeded: int = 0  # when the ordering communicator took its place in a lineage; 0: it has none
    lives: tuple[tuple[str, int], ...] = ()  # sorted, of the hosts that have ever left
    whole_order: tuple[str, ...] = ()  # only while some of the ordered hosts are gone, who get their places back
    census: int = 0  # the number of the latest; 0: there has been none
    counted: frozenset[str] = frozenset()  # by that census, so far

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
            if not (secret := reader.raw()):
                return cls._decode_notice(reader)
            count = reader.u32()
            if not 0 < count <= _MOST_HOSTS:
                raise ValueError(f"a member list has 1 to {_MOST_HOSTS} hosts")
            members = cls.of(secret, [(reader.text(), reader.text()) for _ in range(count)])
            if reader.at_end:
                return members
            made, order_made, ranks, ordered = reader.u64(), reader.u64(), reader.u32(), reader.u32()
            versions = tuple(reader.u32() for _ in range(count))
            members = cls(secret, members.rows, made, order_made, ranks, min(ordered, count), versions)
            return members if reader.at_end else members._with_history(reader)
        except BadFrame as error:
            raise ValueError(f"invalid member list: {error}") from None

    def _with_history(self, reader: Unpacker) -> Members:
        succeeded = reader.u64()
        lives = tuple(sorted({reader.text(): reader.u32() for _ in range(reader.u32())}.items()))
        order = tuple(reader.text() for _ in range(reader.u32()))
        members = replace(self, succeeded=succeeded, lives=lives, whole_order=order)
        if not reader.at_end:
            members = replace(
                members, census=reader.u64(), counted=frozenset(reader.text() for _ in range(reader.u32()))
            )
        reader.end()
        if members.gone & members.hosts or len(set(order)) < len(order) or any(life > _MOST_LIVES for _, life in lives):
            raise BadFrame("its hosts contradict their history")
        return members

    @classmethod
    def _decode_notice(cls, reader: Unpacker) -> Members:
        known, hosts = reader.raw(), [reader.text() for _ in range(reader.u32())]
        reader.end()
        if not Unpacker(known).raw():
            raise BadFrame("a notice holds another")
        return cls.decode(known).without(hosts)

    def _head(self) -> Packer:
        packer = Packer().text(self.secret).u32(len(self.rows))
        for host, address in self.rows:
            packer.text(host).text(address)
        return packer

    def encode(self) -> bytes:
        packer = self._head().u64(self.made).u64(self.order_made).u32(self.ranks).u32(self.ordered)
        for version in self.versions:
            packer.u32(version)
        if self.succeeded or self.lives or self.census:
            packer.u64(self.succeeded).u32(len(self.lives))
            for host, life in self.lives:
                packer.text(host).u32(life)
            packer.u32(len(self.whole_order))
            for host in self.whole_order:
                packer.text(host)
        if self.census:
            packer.u64(self.census).u32(len(self.counted))
            for host in sorted(self.counted):
                packer.text(host)
        return packer.take()

    @classmethod
    def from_saved(cls, saved: Any) -> Members | None:
        """Returns what `to_save` gave; None for anything else."""
        try:
            return cls.decode(bytes.fromhex(saved["list"]))
        except (TypeError, KeyError, ValueError):
            return None

    def to_save(self) -> dict[str, Any]:
        return {"list": self.encode().hex()}

    def merge(self, other: Members) -> Members:
        """Returns the list of the hosts of both that have not left. Of two undated secrets, this one stays."""
        senior = min(self, other, key=lambda each: (each.made, b"" if each.made == _UNDATED else each.secret))
        ordering = min(
            self,
            other,
            key=lambda each: (-each.succeeded, -each.ranks, each.order_made, -len(each._order), each._order),
        )
        newest = self._entries
        for host, entry in other._entries.items():
            newest[host] = max(newest.get(host, entry), entry)
        census = max(self.census, other.census)
        counted = frozenset(host for each in (self, other) if each.census == census for host in each.counted)
        merged = replace(ordering, secret=senior.secret, made=senior.made, census=census, counted=counted)
        return merged._with_entries(newest)

    def with_address(self, host: str, address: str) -> Members:
        """Returns a list in which a member, or a host that had left, has this address. It prevails over this one."""
        if self.address_of(host) == address:
            return self
        entries = self._entries
        life, version, _ = entries[host]
        entries[host] = (life + 1, 0, address) if host in self.gone else (life, version + 1, address)
        return self._with_entries(entries)

    def without(self, hosts: Iterable[str]) -> Members:
        """Returns a list that these hosts have left. It prevails over this one."""
        entries = self._entries
        return self._with_entries(entries | {host: (entries.get(host, (0,))[0] | 1, 0, "") for host in hosts})

    def went_on_without(self, host: str, earlier: Members) -> bool:
        """Whether `host` has left the group of `earlier`, while another host of that group has stayed in the job."""
        now, then = dict(self.lives), dict(earlier.lives)
        stayed = {each for each in earlier.hosts if now.get(each) == then.get(each)}
        return bool(stayed) and host not in stayed

    @property
    def _entries(self) -> dict[str, tuple[int, int, str]]:
        """The life, the version of the address, and the address of each host. A greater entry is newer."""
        lives = dict(self.lives)
        rows = zip(self.rows, self.versions, strict=True)
        present = {host: (lives.get(host, 0), version, address) for (host, address), version in rows}
        return {host: (life, 0, "") for host, life in self.lives} | present

    def _with_entries(self, entries: dict[str, tuple[int, int, str]]) -> Members:
        present = {host for host, (life, _, address) in entries.items() if life % 2 == 0 and address}
        ordered = [host for host in self._order if host in present]
        hosts = [*ordered, *sorted(present.difference(ordered))]
        return replace(
            self,
            rows=tuple((host, entries[host][2]) for host in hosts),
            versions=tuple(entries[host][1] for host in hosts),
            ordered=len(ordered),
            lives=tuple(sorted((host, life) for host, (life, _, _) in entries.items() if life)),
            whole_order=self._order if len(ordered) < len(self._order) else (),
        )

    @property
    def _order(self) -> tuple[str, ...]:
        return self.whole_order or tuple(host for host, _ in self.rows[: self.ordered])

    @cached_property
    def group_secret(self) -> bytes:
        """The secret of the Raft group. It depends on the rows, so agents that count other voters never connect.

        It never recurs after hosts have left or changed places. Otherwise an agent that missed the groups in between
        would bring its old journal to agents that have begun again.
        """
        packer = self._head()
        for host, life in self.lives:
            packer.text(host).u32(life)
        if self.succeeded and len(self.rows) > 1:
            packer.u64(self.succeeded)
        return hashlib.sha256(packer.take()).digest()

    @cached_property
    def gone(self) -> frozenset[str]:
        """The hosts that have left, and have not come back."""
        return frozenset(host for host, life in self.lives if life % 2)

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
