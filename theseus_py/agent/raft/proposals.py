"""Validates a record and proposes it until it is committed or rejected.

Checks that need only the record (its form, policies and plan) run here, before other agents see it. Checks that depend
on the log (names, ranges, cycles) run on all agents when the record is applied.
"""

from __future__ import annotations

import asyncio
import time
from typing import Any

from theseus_py import _core
from theseus_py.agent.peers.bodies import Bodies, read_descriptor
from theseus_py.agent.raft.job import JobState, Outcome, entry_of
from theseus_py.agent.raft.replica import Replica
from theseus_py.agent.raft.verify import Verifier
from theseus_py.errors import InvalidArgument, TheseusError, Timeout

__all__ = ["ANSWER_SECONDS", "Proposals"]

# How long an append may take to be agreed on; csrc/bootstrap/agent/agent_client.cc waits a little longer.
ANSWER_SECONDS = 6.0
# For this long after the agent's start, records wait for the agents to connect and begin the log.
_START_UP_SECONDS = 25.0
# A proposal without a result is repeated after this time.
_REPROPOSE_SECONDS = 0.7
_SOON_SECONDS = 0.05


class Proposals:
    """Validates and proposes records."""

    def __init__(self, job: JobState, bodies: Bodies, answer_seconds: float = ANSWER_SECONDS) -> None:
        self._job = job
        self._bodies = bodies
        self._verifier = Verifier()
        self._answer_seconds = answer_seconds
        self._started_up = time.monotonic() + _START_UP_SECONDS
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

    async def agree(self, ticket: bytes, record: bytes) -> Outcome:
        """Proposes a record until it has an outcome, for at most `answer_seconds`."""
        decided: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        again = asyncio.Event()

        def on_outcome(outcome: Outcome) -> None:
            if not decided.done():
                decided.set_result(outcome)

        self._job.when_decided(ticket, on_outcome)
        try:
            deadline = time.monotonic() + self._answer_seconds
            while not decided.done():
                if time.monotonic() >= deadline:
                    return (Timeout.code, self._timeout_reason())
                again.clear()
                if self.replica is not None and self._job.log_id != 0:  # before the log's beginning it would be refused
                    self.replica.propose(entry_of(ticket, record), lambda _: again.set())
                await self._wait(decided, again)
            return decided.result()
        finally:
            self._job.forget(ticket)

    async def _wait(self, decided: asyncio.Future[Outcome], again: asyncio.Event) -> None:
        failed = asyncio.ensure_future(again.wait())
        either: list[asyncio.Future[Any]] = [decided, failed]
        try:
            await asyncio.wait(either, timeout=_REPROPOSE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            if failed.done() and not decided.done():
                await asyncio.wait([decided], timeout=_SOON_SECONDS)
        finally:
            failed.cancel()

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
