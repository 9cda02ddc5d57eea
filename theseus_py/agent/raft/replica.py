"""Raft among the agents, by pysyncobj.

pysyncobj only runs the protocol logic. Its messages go over our channel (`channel`) as plain data (`raft_wire`). Its
entries are bytes that are never unpickled, stored in our journal. Our event loop drives it by calling `tick`. At most
five agents vote; the others are read-only followers that forward their proposals to the leader.

On its own, pysyncobj delays a proposal until the next heartbeat, acknowledgements until the next tick, and commits
until the heartbeat after that. This module triggers each step at once, so an entry takes round trips instead of
heartbeats, at no cost to an idle job.

Compaction is ours too, since pysyncobj's pickles: the state machine returns a snapshot when it applies the entry that
asks for one, and the leader sends its own to a follower that lacks the entries before it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pysyncobj.syncobj
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from theseus_py.agent.raft.journal import Entry, FileJournal
from theseus_py.agent.raft.raft_wire import LONGEST_COMMAND, decode_message, encode_message

__all__ = ["MOST_VOTERS", "RETRY_REASONS", "Replica", "slowness_of", "voters_of"]

MOST_VOTERS = 5
# A second attempt may succeed.
RETRY_REASONS = {
    FAIL_REASON.QUEUE_FULL: "the queue is full",
    FAIL_REASON.MISSING_LEADER: "there is no leader",
    FAIL_REASON.DISCARDED: "the leader changed",
    FAIL_REASON.NOT_LEADER: "the leader changed",
    FAIL_REASON.LEADER_CHANGED: "the leader changed",
    FAIL_REASON.REQUEST_DENIED: "the leader refused",
    FAIL_REASON.UNKNOWN_OUTCOME: "the leader lost track",
}

# Heartbeats per shortest election timeout. They are most of an idle agent's work, and no entry waits for one.
_HEARTBEATS = 6
# Longer than a busy machine stalls an agent. With 0.3 to 0.6 s, five agents at a load of 10 on two cores held one
# election per second.
_SHORTEST_TIMEOUT, _LONGEST_TIMEOUT = 1.5, 2.5
_FALLBACK = 4.0
_HOSTS_AT_FULL_PACE = 16
_MAX_SLOWNESS = 2.0  # an election must end before a proposal gives up (proposals.py)
_FOREVER = 10.0**9
_ACKNOWLEDGEMENT = "next_node_idx"
_PROPOSAL = "apply_command"
_SNAPSHOT = "snapshot"
_RESEND_SECONDS = 1.0  # a follower goes on asking while a snapshot is on its way
# The journal is compacted when it has this many entries, or this many bytes beyond those of its snapshot.
_MOST_ENTRIES, _MOST_BYTES = 4096, 8 << 20
_REGULAR = b"\0"  # first byte of a command of ours; pysyncobj itself appends no-ops


def voters_of(hosts: Sequence[str]) -> list[str]:
    """Returns the hosts whose agents vote: the first ones."""
    return list(hosts[: min(len(hosts), MOST_VOTERS)])


def slowness_of(hosts: int) -> float:
    """Returns the factor on Raft's timeouts and on the time between heartbeats, which cost the leader one per host."""
    return min(max(1.0, hosts / _HOSTS_AT_FULL_PACE), _MAX_SLOWNESS)


class _ChannelTransport(Transport):  # type: ignore[misc]
    """Hands messages to the channel, and what comes from it to pysyncobj."""

    def __init__(self, send: Callable[[str, bytes], bool], voters: Sequence[str]) -> None:
        super().__init__(None, None, [])
        self._send = send
        self._voters = {host: Node(host) for host in voters}
        self._followers: dict[str, Node] = {}
        self.term: Callable[[], int] = lambda: 0

    def send(self, node: Node, message: Any) -> bool:
        if message["type"] == _ACKNOWLEDGEMENT:
            message = {**message, "term": self.term()}
        return self._send(node.id, encode_message(message))

    def connected(self, host: str) -> None:
        if host in self._voters:
            self._onNodeConnected(self._voters[host])
        else:
            self._followers[host] = Node(host)
            self._onReadonlyNodeConnected(self._followers[host])

    def lost(self, host: str) -> None:
        if host in self._voters:
            self._onNodeDisconnected(self._voters[host])
        elif (node := self._followers.pop(host, None)) is not None:
            self._onReadonlyNodeDisconnected(node)

    def received(self, host: str, payload: bytes, machine: _Machine) -> str:
        """Hands a message on and returns its type."""
        node = self._voters.get(host) or self._followers.get(host)
        message = decode_message(payload)
        kind = str(message["type"])
        if kind == _SNAPSHOT:
            if host in self._voters:
                machine.take_snapshot_part(message)
            return kind
        acknowledges = kind == _ACKNOWLEDGEMENT
        # pysyncobj would trust an acknowledgement that was sent to an earlier leader, although the log may have
        # changed.
        if node is None or (acknowledges and message["term"] != self.term()):
            return kind
        with machine.never_sending_twice(node) if acknowledges and not message["reset"] else contextlib.nullcontext():
            self._onMessageReceived(node, message)
        machine.keep_within_journal(node)
        return kind


class _Machine(SyncObj):  # type: ignore[misc]
    """The replicated state machine: a sequence of byte strings."""

    def __init__(self, apply: Callable[[bytes], bytes | None], *arguments: Any, **keywords: Any) -> None:
        self._apply = apply
        self._snapshot_sent_at: dict[Node, float] = {}
        self._arriving: tuple[int, bytearray] = (0, bytearray())  # a snapshot's index, and its parts so far
        super().__init__(*arguments, **keywords)
        self._restore(self._journal[0])

    @property
    def _journal(self) -> FileJournal:
        journal: FileJournal = self._SyncObj__raftLog
        return journal

    def _restore(self, first: Entry) -> None:
        command, index, _ = first
        if command.startswith(_REGULAR):
            self._apply(command[len(_REGULAR) :])
        self._SyncObj__raftLastApplied = index
        self._SyncObj__raftCommitIndex = max(index, self.raftCommitIndex)

    def propose(self, data: bytes, done: Callable[[object, int], None]) -> None:
        self._applyCommand(_REGULAR + data, done)

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        """Replaces pysyncobj's own, which unpickles the command."""
        if command.startswith(_REGULAR):
            index = self.raftLastApplied + 1
            snapshot = self._apply(command[len(_REGULAR) :])
            if snapshot is not None and (term := self._journal.term_at(index)) is not None:
                self._journal.compact((_REGULAR + snapshot, index, term))

    def _SyncObj__sendAppendEntries(self) -> None:
        for node in list(self._SyncObj__raftNextIndex):
            self.keep_within_journal(node)
        super()._SyncObj__sendAppendEntries()

    def keep_within_journal(self, node: Node) -> None:
        """Sends the snapshot to a follower that needs entries before it, so that pysyncobj never sees such a one."""
        first, last = self._journal[0][1], self._journal[-1][1]
        ahead = self._SyncObj__raftNextIndex
        if (index := ahead.get(node)) is not None and self._isLeader():
            ahead[node] = min(max(index, first + 1), last + 1)
            if index <= first and self.isNodeConnected(node):
                self._send_snapshot(node)

    def _send_snapshot(self, node: Node) -> None:
        now = pysyncobj.syncobj.monotonicTime()
        if now < self._snapshot_sent_at.get(node, -_FOREVER) + _RESEND_SECONDS:
            return
        self._snapshot_sent_at[node] = now
        command, index, term = self._journal[0]
        for offset in range(0, len(command), LONGEST_COMMAND):
            part = {"offset": offset, "total": len(command), "data": command[offset : offset + LONGEST_COMMAND]}
            self._SyncObj__transport.send(node, {"type": _SNAPSHOT, "index": index, "index_term": term, **part})

    def take_snapshot_part(self, part: dict[str, Any]) -> None:
        """Installs a snapshot once it is complete. Its entries are committed, so its sender's term is irrelevant."""
        index, term = part["index"], part["index_term"]
        if part["offset"] == 0:
            self._arriving = (index, bytearray())
        arriving, data = self._arriving
        if (arriving, len(data)) != (index, part["offset"]):
            return
        data += part["data"]
        if len(data) < part["total"]:
            return
        self._arriving = (0, bytearray())
        if index > self.raftLastApplied and self._journal.term_at(index) != term and not self._isLeader():
            self._journal.compact((bytes(data), index, term))
            self._restore(self._journal[0])

    @property
    def progress(self) -> tuple[int, int]:
        """What is committed, and what is in the log, as far as this agent knows."""
        return int(self.raftCommitIndex), int(self._SyncObj__raftLog[-1][1])

    @property
    def has_work(self) -> bool:
        """Whether a tick may apply an entry, or find one committed."""
        committed, appended = self.progress
        return committed > self.raftLastApplied or bool(self._isLeader() and appended > committed)

    def stand_at_next_tick(self) -> None:
        """Lets the next tick begin an election."""
        self._SyncObj__raftElectionDeadline = 0.0

    def send_at_next_tick(self) -> None:
        """Lets a leader's next tick send what followers lack, and what is committed."""
        self._SyncObj__newAppendEntriesTime = 0.0

    @contextlib.contextmanager
    def never_sending_twice(self, node: Node) -> Iterator[None]:
        """Prevents pysyncobj from resending entries that are still in flight.

        An acknowledgement does not imply that later entries were lost, and resending them makes followers truncate and
        append what they already have. Followers request lost entries themselves.
        """
        ahead = self._SyncObj__raftNextIndex
        before = ahead.get(node, 0)
        yield
        if node in ahead:
            ahead[node] = max(before, ahead[node])


class Replica:
    """One agent's Raft replica. All calls must come from the event loop's thread."""

    def __init__(
        self,
        host: str,
        voters: Sequence[str],
        folder: Path,
        send: Callable[[str, bytes], bool],
        apply: Callable[[bytes], bytes | None],
        soon: Callable[[Callable[[], None]], object] | None = None,
        slowness: float = 1.0,
    ) -> None:
        """Opens the journal in `folder`. Later ticks pass all committed entries to `apply`, from the first one on.

        If `apply` returns an entry, that takes the place of all entries so far, in the journal and for followers.
        `send(host, bytes)` returns whether the message was sent. `soon` schedules a callback for after the current call
        (default: on the event loop). Raises OSError if the disk is full.
        """
        self._soon = soon or (lambda function: asyncio.get_running_loop().call_soon(function))
        self._tick_requested = False
        self._failure: Exception | None = None
        self._broadcast_progress = (0, 0)  # progress at the last broadcast
        self._transport = _ChannelTransport(send, voters)
        period = slowness * _SHORTEST_TIMEOUT / _HEARTBEATS
        settings = SyncObjConf(
            autoTick=False,
            # With one message per entry, pysyncobj 0.3.17 sometimes truncates applied entries.
            appendEntriesUseBatch=True,
            appendEntriesPeriod=period / 2,  # so that every regular tick sends a heartbeat
            raftMinTimeout=slowness * _SHORTEST_TIMEOUT,
            raftMaxTimeout=slowness * _LONGEST_TIMEOUT,
            connectionTimeout=_FOREVER,  # unused with our transport, but checked against the election timeout
            leaderFallbackTimeout=slowness * _FALLBACK,
            # Never split an entry: pysyncobj ends a series of parts too early when the size is at its limit.
            appendEntriesBatchSizeBytes=2 * LONGEST_COMMAND,
            # pysyncobj's own compaction pickles.
            logCompactionMinEntries=10**9,
            logCompactionMinTime=_FOREVER,
            commandsWaitLeader=False,
            journalFile=str(folder),
        )
        own = Node(host) if host in voters else None
        others = [Node(each) for each in voters if each != host]
        self._journal = FileJournal(folder)
        self._machine = _with_journal(
            lambda: _Machine(apply, own, others, conf=settings, transport=self._transport), self._journal
        )
        self._transport.term = lambda: self.term
        self.tick_seconds = period
        self._is_first_voter = host in voters[:1]

    def tick(self) -> None:
        """Runs one step of Raft. After an OSError (a full disk) the replica must be recreated."""
        if self._failure is not None:
            raise self._failure
        if self._stands_first:
            self._machine.stand_at_next_tick()
        self._machine.doTick(0)
        # That tick's messages did not include the entries that have been appended or committed since.
        if self.is_leader and self._machine.progress != self._broadcast_progress:
            self._broadcast_progress = self._machine.progress
            self._machine.send_at_next_tick()
            self._machine.doTick(0)

    def _request_tick(self) -> None:
        """Schedules one extra tick for after the current call, which covers all events until then."""
        if not self._tick_requested and self._failure is None:
            self._tick_requested = True
            self._soon(self._tick_at_once)

    def _tick_at_once(self) -> None:
        if not self._tick_requested:
            return  # closed meanwhile
        self._tick_requested = False
        try:
            self.tick()
        except Exception as error:
            self._failure = error  # raised by the next regular tick, whose caller handles it

    def propose(self, data: bytes, failed: Callable[[str], None]) -> None:
        """Proposes an entry. Calls `failed(why)` if it may not have been accepted; on success, `apply` receives it."""

        def done(_: object, reason: int) -> None:
            if reason != FAIL_REASON.SUCCESS:
                failed(RETRY_REASONS.get(reason, f"error {reason}"))

        if len(_REGULAR + data) > LONGEST_COMMAND:
            raise ValueError(f"an entry of {len(data)} bytes is too long for the job's log")
        self._machine.propose(data, done)
        self._request_tick()

    def connected(self, host: str) -> None:
        self._transport.connected(host)
        if self._stands_first:
            self._request_tick()

    @property
    def _stands_first(self) -> bool:
        """A new group has no leader whose silence the timeout could show, so one agent does not wait for it."""
        return self._is_first_voter and self.term == 0 and self.has_quorum

    def lost(self, host: str) -> None:
        self._transport.lost(host)

    def received(self, host: str, payload: bytes) -> None:
        """Handles a message. Raises ValueError if it is malformed, and OSError if the disk is full."""
        try:
            kind = self._transport.received(host, payload, self._machine)
        finally:
            self._journal.settle()
        if kind == _PROPOSAL or self._machine.has_work:
            self._request_tick()

    @property
    def is_due_for_compaction(self) -> bool:
        snapshot, rest = self._journal.sizes
        return len(self._journal) > _MOST_ENTRIES or rest > snapshot + _MOST_BYTES

    @property
    def compacted_until(self) -> int:
        """The index of the journal's first entry."""
        return self._journal[0][1]

    @property
    def is_leader(self) -> bool:
        return bool(self._machine._isLeader())

    @property
    def leader(self) -> str | None:
        """The leader as far as this agent knows; only a hint."""
        node = self._machine._getLeader()
        return None if node is None else str(node.id)

    @property
    def has_quorum(self) -> bool:
        return bool(self._machine.hasQuorum)

    @property
    def caught_up(self) -> bool:
        """Whether all that was committed when this agent started has been applied."""
        return bool(self._machine.isReady())

    @property
    def term(self) -> int:
        return int(self._machine.raftCurrentTerm)

    def close(self) -> None:
        self._tick_requested = False
        self._machine.destroy()


def _with_journal(make: Callable[[], _Machine], journal: FileJournal) -> _Machine:
    """Returns what `make` makes, with our journal in it: pysyncobj has no other way to be given one."""
    module = pysyncobj.syncobj
    original = module.createJournal
    module.createJournal = lambda _: journal
    try:
        return make()
    finally:
        module.createJournal = original
