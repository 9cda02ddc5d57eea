"""A backlog of appends: what the agent proposes at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

from theseus_py import _core
from theseus_py.agent.raft.job import JobState, beginning, entry_of
from theseus_py.agent.raft.proposals import Proposals

RECORD = _core.encode_record({"kind": "update", "name": "x", "elements": [(0, 1.0)]})


def ticket(proposer: int, number: int) -> bytes:
    return proposer.to_bytes(8, "little") + number.to_bytes(8, "little")


async def until(condition: Callable[[], object]) -> None:
    async def poll() -> None:
        while not condition():
            await asyncio.sleep(0.001)

    await asyncio.wait_for(poll(), 60)


def test_a_backlog_is_proposed_in_bounded_batches_and_only_to_a_leader(tmp_path: Path) -> None:
    async def run() -> None:
        job = JobState(tmp_path / "log", lambda: None, lambda _: None)
        job.apply(beginning(1))
        job.apply(entry_of(ticket(0, 0), _core.encode_record({"kind": "attribute", "name": "x"})))
        sent: list[bytes] = []
        proposals = Proposals(job, Mock(), answer_seconds=600)
        proposals.replica = replica = Mock(leader=None, propose=lambda entry, _: sent.append(entry))
        flood = [ticket(1, number) for number in range(1000)]
        outcomes = [asyncio.ensure_future(proposals.agree(each, RECORD)) for each in [*flood, ticket(2, 0)]]
        await asyncio.sleep(0.1)
        assert not sent
        replica.leader = "h0"
        await until(lambda: sent)
        assert len(set(sent)) <= 128
        assert entry_of(ticket(2, 0), RECORD) in sent, "another proposer does not wait behind the flood"
        sent.clear()  # the leader dies with them
        while job.position < 1002:
            await until(lambda: sent)
            assert len(set(sent)) <= 128
            while sent:
                job.apply(sent.pop(0))
        assert await asyncio.gather(*outcomes) == [(0, "")] * 1001
        assert [each for each in job.outcomes if each in flood] == flood

    asyncio.run(run())
