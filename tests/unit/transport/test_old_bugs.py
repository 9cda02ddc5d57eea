"""old_bugs.py takes minutes, so the suite checks only that its bugs still fit the sources."""

from __future__ import annotations

import pytest
from unit.transport.old_bugs import BUGS, Bug


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_a_bug_can_be_put_back(bug: Bug) -> None:
    assert bug.mutated() != bug.source.read_text()
