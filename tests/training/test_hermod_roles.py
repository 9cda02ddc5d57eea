"""`theseus run --hermod` on nccl groups, in a Python that lacks Theseus."""

import pytest

from benchmarks.rigs.cluster import THESEUS
from benchmarks.rigs.steps import Program, differences
from benchmarks.rigs.training import Training, references, script_of

pytestmark = [pytest.mark.timeout(1200), pytest.mark.exhaustive]


def test_megatron():
    program = Program("megatron", steps=3)
    with Training(gpus=4) as job:
        job.on_gpus(script_of(program), launcher=[*THESEUS, "run", "--hermod", "--"])
        job.finish()
    said = job.said(len(job.lines))
    assert "(layers 2, stages 2, micro-batches 2); groups: dp [0, 4], pp [0, 2]\n" in said
    assert differences(job.steps(program), references(program)["megatron"], program.tolerance) == []


def test_megatron_with_experts():
    program, jobs = Program("megatron_moe", steps=3), []
    for options in ([], ["--hermod"]):
        with Training(program.gpus) as job:
            job.on_gpus(script_of(program), launcher=[*THESEUS, "run", *options, "--"])
            job.finish()
        jobs.append(job)
    plain, tagged = jobs
    assert "groups: dp [0, 1, 2, 3], dp [0, 2], ep [0, 1]\n" in tagged.said(len(tagged.lines))
    assert len(plain.steps(program)) == len(tagged.steps(program)) == program.steps
    assert differences(tagged.steps(program), plain.steps(program), 0) == []
