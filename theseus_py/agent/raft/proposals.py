"""Validates a record and proposes it until it is committed or rejected.

Checks that need only the record (its form, policies and plan) run here, before other agents see it. Checks that depend
on the log (names, ranges, cycles) run on all agents when the record is applied.

Records are proposed in batches of a bounded size, one batch at a time, so a backlog cannot starve Raft's heartbeats on
the same event loop. A batch begins with each proposer's oldest undecided record, so a record that a lost leader has
dropped is not overtaken by a later one.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any

from theseus_py import _core
from theseus_py.agent.peers.bodies import Bodies, read_descriptor
from theseus_py.agent.raft.job import JobState, Outcome, entry_of
from theseus_py.agent.raft.replica import Replica
from theseus_py.agent.raft.verify import Verifier
from theseus_py.errors import InvalidArgument, TheseusError, Timeout

__all__ = ["ANSWER_SECONDS", "Proposals"]

# How long an append waits while nothing is agreed on; csrc/bootstrap/agent/agent_client.cc waits a little longer.
ANSWER_SECONDS = 6.0
# For this long after the agent's start, records wait for the agents to connect and begin the log.
_START_UP_SECONDS = 25.0
# A proposal without a result is repeated after this time.
_REPROPOSE_SECONDS = 0.7
_SOON_SECONDS = 0.05
_BATCH_RECORDS = 128  # shared among the proposers, of which each gets at least one
_PROPOSER_BYTES = 8  # a ticket begins with its proposer's nonce


@dataclass(frozen=True)
class _Pending:
    record: bytes
    since: float
    outcome: asyncio.Future[Outcome]


class Proposals:
    """Validates and proposes records."""

    def __init__(self, job: JobState, bodies: Bodies, answer_seconds: float = ANSWER_SECONDS) -> None:
        self._job = job
        self._bodies = bodies
        self._verifier = Verifier()
        self._answer_seconds = answer_seconds
        self._started_up = time.monotonic() + _START_UP_SECONDS
        self._queues: dict[bytes, OrderedDict[bytes, _Pending]] = {}  # by proposer, then by ticket
        self._in_flight: set[bytes] = set()  # the undecided tickets of the last batch
        self._next_batch: asyncio.TimerHandle | None = None
        self._last_outcome_at = 0.0
        self.replica: Replica | None = None

    def expect_new_log(self) -> None:
        """Lets records wait for the log again, as at the job's start."""
        self._started_up = time.monotonic() + _START_UP_SECONDS

    def close(self) -> None:
        self._verifier.close()

    async def examine(self, record: bytes, descriptor: int | None) -> None:
        """Raises if the record is invalid on its own. Stores its plan, if `descriptor` holds one."""
        fields = _core.decode_record(record)
        if fields["kind"] != "schedule":
            return
        for policy in ("usable", "score"):
            if fields[policy]:
                _check_policy(policy, fields[policy])
        if fields["algorithm"]:
            _check_algorithm(fields["algorithm"], fields["collective"])
        else:
            await self._keep_plan(fields, descriptor)

    async def _keep_plan(self, fields: dict[str, Any], descriptor: int | None) -> None:
        body_hash, size = fields["plan_hash"], fields["plan_bytes"]
        if descriptor is None:
            if not self._bodies.has(body_hash):
                raise InvalidArgument(f"the schedule '{fields['name']}' names a plan that did not come along")
            return
        body = read_descriptor(descriptor, size)
        if _core.hash_plan(body) != body_hash:
            raise InvalidArgument(f"the plan of schedule '{fields['name']}' does not have the hash that it names")
        fault = await self._verifier.fault_of(body, fields["collective"], fields["root"])
        if fault is not None:
            raise InvalidArgument(fault)
        self._bodies.store(body_hash, body)

    async def log_begun(self) -> None:
        """Waits for the job's log while the job is starting."""
        while self._job.log_id == 0 and time.monotonic() < self._started_up:
            await asyncio.sleep(_SOON_SECONDS)

    def agree(self, ticket: bytes, record: bytes) -> asyncio.Future[Outcome]:
        """Queues a record and returns its future outcome, which is a timeout after `answer_seconds` of no progress."""
        queue = self._queues.setdefault(ticket[:_PROPOSER_BYTES], OrderedDict())
        if ticket in queue:  # a client that reconnects sends its appends again
            return queue[ticket].outcome
        pending = queue[ticket] = _Pending(record, time.monotonic(), asyncio.get_running_loop().create_future())
        if not self._in_flight:
            self._propose_within(0)
        self._job.when_decided(ticket, lambda outcome: self._on_outcome(ticket, outcome))
        return pending.outcome

    def _on_outcome(self, ticket: bytes, outcome: Outcome) -> None:
        self._last_outcome_at = time.monotonic()
        self._finish(ticket, outcome)

    def _finish(self, ticket: bytes, outcome: Outcome) -> None:
        proposer = ticket[:_PROPOSER_BYTES]
        pending = self._queues[proposer].pop(ticket)
        if not self._queues[proposer]:
            del self._queues[proposer]
        self._job.forget(ticket)
        if not pending.outcome.cancelled():
            pending.outcome.set_result(outcome)
        self._in_flight.discard(ticket)
        if not self._in_flight:
            self._propose_within(0)

    def _propose_within(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        when = loop.time() + seconds
        if self._next_batch is not None:
            if self._next_batch.when() <= when:
                return
            self._next_batch.cancel()
        self._next_batch = loop.call_at(when, self._propose_batch)

    def _propose_batch(self) -> None:
        self._expire()
        self._next_batch = None
        batch: set[bytes] = set()
        self._in_flight = batch
        if not self._queues:
            return
        # Without a leader, or before the log's beginning, they would be refused.
        if self.replica is None or self.replica.leader is None or self._job.log_id == 0:
            return self._propose_within(_SOON_SECONDS)

        def failed(_: str) -> None:
            if self._in_flight is batch:
                self._propose_within(_SOON_SECONDS)

        self._propose_within(_REPROPOSE_SECONDS)
        share = max(1, _BATCH_RECORDS // len(self._queues))
        oldest = [each for queue in self._queues.values() for each in itertools.islice(queue.items(), share)]
        for ticket, pending in oldest:
            batch.add(ticket)
            try:
                self.replica.propose(entry_of(ticket, pending.record), failed)
            except ValueError as error:  # too long
                self._finish(ticket, (InvalidArgument.code, str(error)))

    def _expire(self) -> None:
        limit = time.monotonic() - self._answer_seconds
        if self._last_outcome_at > limit:
            return
        for queue in list(self._queues.values()):
            for ticket, _ in list(itertools.takewhile(lambda each: each[1].since <= limit, queue.items())):
                self._finish(ticket, (Timeout.code, self._timeout_reason()))

    def _timeout_reason(self) -> str:
        if self.replica is None:
            return "the agent does not know the job's members yet: no communicator of several ranks is up"
        if not self.replica.has_quorum:
            return "the job's agents have no quorum: too many of them are out of reach; the context stays as it is"
        return "the job's agents did not come to an agreement in time; the record may yet be appended"


def _check_policy(which: str, text: str) -> None:
    try:
        _core.check_policy(text)
    except TheseusError as error:
        raise InvalidArgument(f"{which} = {text!r}: {error.message}") from None


def _check_algorithm(algorithm: str, collective: str) -> None:
    """A plain name must be a built-in algorithm. A generator validates its own arguments."""
    from resccl._core import built_in_names

    if ":" in algorithm:
        return
    known = sorted(name for name, _, collectives in built_in_names() if collective in collectives)
    if known and algorithm not in known:
        raise InvalidArgument(f"there is no built-in algorithm '{algorithm}' for {collective}: {', '.join(known)}")
