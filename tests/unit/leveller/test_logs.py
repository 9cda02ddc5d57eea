"""The times that an agent gives to the lines of a log."""

import os
import time

import pytest

from leveller.agent.logs import JobLogs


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
