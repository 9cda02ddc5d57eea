"""A log whose journal is lost, wholly or in part, comes back from the ranks' copy, each record once."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from theseus_py import _core
from theseus_py.agent.raft.job import JobState, beginning, entry_of
from theseus_py.agent.raft.recovery import Recovery

RECORDS = [{"kind": "attribute", "name": "x"}, *({"kind": "update", "name": "x", "elements": [(0, n)]} for n in (1, 2))]
JOURNAL = [beginning(7), *(entry_of(bytes([n]) * 16, _core.encode_record(each)) for n, each in enumerate(RECORDS))]


@pytest.mark.parametrize("applied", [0, 2])
@pytest.mark.parametrize("uncommitted", [0, 1])
def test_the_log_is_restored(applied: int, uncommitted: int, tmp_path: Path) -> None:
    """`uncommitted`: entries that the journal has kept, and that are applied only after the leader has proposed."""
    path = tmp_path / "log"
    before = JobState(path, Mock(), Mock())
    for entry in JOURNAL:
        before.apply(entry)
    before.writer = None

    recovery, log, replica = Recovery(), JobState(path, Mock(), Mock()), Mock(term=1)
    recovery.keep(lambda: _core.SharedLogReader(str(path)))
    for entry in JOURNAL[:applied]:
        log.apply(entry)
    for replica.term in (1, 2):  # a second leader proposes the same
        recovery.propose(replica, log)
    for entry in [
        *JOURNAL[applied : applied + uncommitted],
        *(call.args[0] for call in replica.propose.call_args_list),
    ]:
        log.apply(entry)
    assert (log.log_id, log.position, log.written, log.frozen) == (7, 3, 3, None)
    assert log.context is not None and log.context.attributes()[0]["values"] == [2]
