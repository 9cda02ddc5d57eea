"""Jobs at default settings on each release of NCCL that PyTorch ships, with a PyTorch of its time."""

from dataclasses import replace

import pytest

from benchmarks.rigs import disturb
from benchmarks.rigs.real_nccl import NEWEST, OF_PYTORCH
from benchmarks.rigs.steps import Program, differences
from benchmarks.rigs.training import Training, script_of
from benchmarks.scoreboard.board import ROWS

pytestmark = pytest.mark.timeout(1200)

ENDLESS = 10_000
HEALTHY_STEPS, SLOW_STEPS = 12, 8


def cell(*values):
    """The default CI runs the release and the network that most users have."""
    return pytest.param(*values, marks=[] if {"2.28.9", "verbs"}.issuperset(values) else pytest.mark.exhaustive)


@pytest.mark.parametrize(
    ("nccl", "network"), [cell(nccl, network) for nccl in (*OF_PYTORCH, NEWEST) for network in ("tcp", "verbs")]
)
def test_a_job_heals_with_nccls_bits(nccl, network):
    """A NIC slows down under DDP, and stays slow for a 2-D layout, in which its host's agent is also killed."""
    ddp, layout = Program("ddp", ENDLESS, width=224, layers=1), Program("tp_fsdp", ENDLESS, width=256, layers=1)

    def assert_is_healed(program):
        healthy, slow = job.sent_during(program, SLOW_STEPS, host=1)
        assert slow < 0.5 * healthy, job.said()  # NCCL alone loads both alike
        job.stop(program)

    with Training(rate="20mbit", verbs=network == "verbs", nccl=nccl) as job:
        job.on_gpus(script_of(ddp, layout))
        job.until(lambda: len(job.steps(ddp)) >= HEALTHY_STEPS, limit=300)
        job.bed.cap(1, 1, 0.125)
        job.until(lambda: ("host1", "eth1") in job.healed_nics(), limit=200)
        assert_is_healed(ddp)
        job.until(lambda: len(job.steps(layout)) >= SLOW_STEPS, limit=300)
        assert job.bed.start(1, disturb.command_of("agent killed", 1)).wait(60) == 0
        assert_is_healed(layout)
        job.finish()
    assert f"GPU calls run on NCCL {nccl}" in job.said(len(job.lines))
    programs = [replace(each, steps=len(job.steps(each))) for each in (ddp, layout)]
    with Training(verbs=network == "verbs", nccl=nccl) as alone:
        alone.on_gpus(script_of(*programs), launcher=[])
        alone.finish()
    for program in programs:
        assert differences(job.steps(program), alone.steps(program), tolerance=0) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("nccl", OF_PYTORCH)
def test_a_slow_gpu_is_named(nccl):
    """The layout begins with sends and receives, which these releases cannot time."""
    row = ROWS["tp_fsdp"]
    with Training(nccl=nccl) as job:
        job.on_gpus(script_of(replace(row.program, steps=ENDLESS)), flops=row.flops)
        job.slow_gpu(1, 0, 2)
        episodes = job.until(lambda: (report := job.report()) and report.episodes, limit=300)
    assert [(each.finding.kind, each.finding.ranks) for each in episodes] == [("late", (2,))]
