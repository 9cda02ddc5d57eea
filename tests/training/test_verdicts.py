"""The report on a job of torchrun and NVIDIA's NCCL has its outcome, the rank at fault and the exact steps."""

import re
import time
from pathlib import Path

import pytest

from benchmarks.rigs.training import Training
from benchmarks.scoreboard.board import STACKS

CAUSES = {
    "ends": None,
    "killed": ("died", "killed"),
    "raises": ("died", "exited with status 1|closed its communicators"),
    "hangs": ("hang", "has not entered request .*AllReduce of 65536"),
    "differs": ("mismatch", "AllReduce of 8 float32, instead of AllReduce of 65536"),
}
CASES = [
    pytest.param(stack, how, marks=[] if (stack, how) == ("watch", "killed") else pytest.mark.exhaustive)
    for stack in ("watch", "theseus")
    for how in CAUSES
]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("stack", "how"), CASES)
def test_the_report_says_how_the_job_ended(stack, how):
    with Training() as job:
        job.on_gpus([str(Path(__file__).with_name("failing.py")), how], STACKS[stack])
        job.until(lambda: (report := job.report()) and report.steps >= 3 and len(report.record.hosts) == 2, limit=300)
        (job.folder / "now").touch()
        deadline = time.monotonic() + 200
        while (report := job.report()).outcome in ("unfinished", "waiting") or not is_final(job, report):
            assert time.monotonic() < deadline, f"{report.outcome_text()}\n{report.steps} steps\n{job.said()}"
            job.job.pump(0.2)
    print(report.outcome_text(), report.headline())
    assert report.record.counted_steps == steps_of(job)
    assert not report.faults and not any(each.finding.severity == "fault" for each in report.episodes)
    if CAUSES[how] is None:
        assert report.outcome == "succeeded"
        assert not any(each.finding.severity == "failure" for each in report.episodes)
    else:
        cause = report.cause
        assert (cause.kind, cause.host, cause.ranks) == (CAUSES[how][0], "host1", (3,)), cause
        assert re.search(CAUSES[how][1], cause.text)


def steps_of(job):
    return max(int(line.split()[1]) for _, line in job.lines if re.fullmatch(r"step \d+", line))


def is_final(job, report):
    """The verdict may come a sample before the last step does."""
    return report.record.ended or report.steps >= steps_of(job)
