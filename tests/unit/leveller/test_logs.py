"""The times that an agent gives to the lines of a log."""

import os
import time

import pytest

from leveller.agent.logs import JobLogs
from leveller.core.rate import Progress


@pytest.mark.parametrize(
    ("age", "expected"), [(3000, 7000), (10**6, 0), (-(10**6), 10_000)], ids=["right", "behind", "ahead"]
)
def test_a_step_has_the_time_of_its_write_within_the_last_two_polls(tmp_path, age, expected):
    (path := tmp_path / "log").touch()
    logs = JobLogs(path, "auto")
    assert logs.poll(0) == []
    path.write_text("iter 1: loss 1.0, time 1.00ms, mfu 1.00%\n")
    os.utime(path, (time.time() - age,) * 2)
    (step,) = logs.poll(10_000)
    assert step.time == pytest.approx(expected, abs=500)
    logs.close()


def test_a_pause_that_is_noticed_after_its_step_has_ended_counts_once():
    progress = Progress()
    progress.set_first(0, is_first=True)
    for now in (1, 2, 3):
        progress.record(1, now)
    progress.set_first(8.04, is_first=False)
    progress.record(1, 8)
    progress.record(1, 9.2)
    assert not progress.ideal.is_due
