"""The benchmark `heals`, on a job whose traffic is scripted."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from benchmarks.rigs.steps import Program, Step
from benchmarks.scoreboard.episodes import FAULTS, Course, Driver
from benchmarks.scoreboard.heals import summary_of, verdict_of
from benchmarks.scoreboard.measure import JobError
from theseus_py.testbed.shape import Traffic

NCCL = Course([Step(number, 1 / number, 1) for number in range(1, 200)], [0.25] * 4)


class ScriptedJob:
    """`load` gets the last NIC's speed in each step so far. It returns that NIC's load, or None for a crash."""

    def __init__(self, load):
        self.load, self.speeds, self.sent, self.speed, self.up = load, [], [0] * 4, 1, True
        self.bed, self.job = self, SimpleNamespace(pump=self.step)

    def step(self, _):
        self.speeds.append(self.speed * self.up)
        self.sent = [old + new for old, new in zip(self.sent, [1, 1, 1, self.load(self.speeds)], strict=True)]

    def is_whole(self):
        return self.load([*self.speeds, self.speed * self.up]) is not None

    def steps(self, _):
        return NCCL.steps[: len(self.speeds)]

    def kernel_counts(self):
        return len(self.speeds), 4 * len(self.speeds)

    def bytes(self):
        return [[Traffic(each * 2**20, each * 2**20) for each in self.sent]] * 2

    def set_link(self, host, nic, up):
        self.up = up

    def cap(self, host, nic, fraction):
        self.speed = fraction


def course_of(load):
    return Driver(ScriptedJob(load), Program("ddp"), patience=60).through(FAULTS, NCCL)


@pytest.mark.parametrize(
    ("load", "expected"),
    [
        (lambda speeds: speeds[-3:][0], ["2 steps, 2 steps"] * 3),
        (lambda speeds: 1, ["NEVER, 0 steps"] * 3),
        (lambda speeds: max(speeds[-1], 0.3), ["0 steps, 0 steps", "NEVER, 0 steps", "NEVER, 0 steps"]),
        (lambda speeds: speeds[-1] if len(speeds) % 3 else 1, ["NEVER, 0 steps"] * 3),
        (min, ["0 steps, NEVER", None, None]),
        (lambda speeds: speeds[-1] or None, ["0 steps, 0 steps", "0 steps, 0 steps", "crashes, crashes"]),
    ],
    ids=["late", "not at all", "too little", "unsteadily", "for good", "until the link is down"],
)
def test_a_job_that_moves_its_load(load, expected):
    course = course_of(load)
    verdicts = [verdict_of(column, course, NCCL) for column in FAULTS]
    assert [each and ", ".join(each.words[:2]) for each in verdicts] == expected
    for each in filter(None, verdicts):
        assert [each.healed, each.back] == [word.endswith("steps") for word in each.words[:2]]


def test_every_step_needs_the_bits_of_nccl():
    course = course_of(lambda speeds: speeds[-1])
    assert verdict_of("half", course, NCCL).same_values
    assert verdict_of("half", course, replace(NCCL, steps=course.steps[:-1])) is None
    course.steps[-1] = replace(course.steps[-1], norm=1 + 2**-23)
    assert not verdict_of("half", course, NCCL).same_values


def test_a_job_on_our_kernels_is_judged_by_its_own_shares_and_within_a_tolerance():
    course = Driver(ScriptedJob(lambda speeds: 0.75 * speeds[-1]), Program("ddp"), patience=60).through(FAULTS, None)
    course.steps[-1] = replace(course.steps[-1], norm=1 + 2**-23)
    assert course.own_kernels == 0.25
    assert verdict_of("half", course, NCCL, Program("ddp")).passes and not verdict_of("half", course, NCCL).back
    course.steps[-1] = replace(course.steps[-1], norm=1.001)
    assert not verdict_of("half", course, NCCL, Program("ddp")).passes


@pytest.mark.parametrize(("nccl_load", "has_left"), [(0.5, False), (0.875, True)], ids=["padding", "a detour"])
def test_a_low_share_before_the_fault_counts_only_if_the_nic_has_lost_bytes(nccl_load, has_left):
    course = course_of(lambda speeds: speeds[-1] / 2)
    nccl = replace(NCCL, step_bytes=4 * 2 * nccl_load * 2**20)
    assert verdict_of("half", course, nccl).left_early == has_left


def test_a_job_whose_data_avoids_the_nics_is_refused():
    job = ScriptedJob(lambda speeds: 1)
    job.bytes = lambda: [[Traffic(0, 0)] * 4] * 2
    with pytest.raises(JobError, match="another way"):
        Driver(job, Program("ddp"), patience=60).through(FAULTS, NCCL)


def test_the_summary_counts_failed_and_missing_cells():
    loads = (lambda speeds: speeds[-3:][0], lambda speeds: speeds[-1], lambda speeds: 1)
    cells = [verdict_of("tenth", course_of(load), NCCL) for load in loads]
    assert summary_of([*cells, None]) == ["2 of 4", "1; 2", "1; 2"]
