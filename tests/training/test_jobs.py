"""Unchanged CUDA training under `theseus run` at its defaults has the losses and gradient norms of its reference."""

import json
from dataclasses import replace

import pytest

from benchmarks.rigs.machine import ROOT
from benchmarks.rigs.steps import Program, Step, differences
from benchmarks.rigs.training import THESEUS_RUN, Training, references, script_of
from benchmarks.scoreboard.board import STACKS, Setup
from benchmarks.scoreboard.disturbed import disturbed_job, on_nccl

pytestmark = pytest.mark.timeout(1200)

SLOW_STEPS = 8


def assert_as_the_references(job, programs):
    assert "theseus: GPU calls run on" in job.said(len(job.lines))
    expected = references(*programs)
    for program in programs:
        assert len(job.steps(program)) == program.steps, job.said()
        assert differences(job.steps(program), expected[program.name], program.tolerance) == [], program


def test_fsdp_and_2d_layouts_through_a_slow_nic():
    """The NIC slows down under FSDP2, and stays slow for the others."""
    fsdp = Program("fsdp", steps=10_000, width=224, layers=1)
    others = [Program(name, steps=16, width=256, layers=1) for name in ("tp_fsdp", "hsdp")]
    with Training(rate="20mbit") as job:
        job.on_gpus(script_of(fsdp, *others))
        job.until(lambda: len(job.steps(fsdp)) >= 12, limit=300)
        job.bed.cap(1, 1, 0.125)
        job.until(lambda: ("host1", "eth1") in job.healed_nics(), limit=200)
        healthy, slow = job.sent_during(fsdp, SLOW_STEPS, host=1)
        assert slow < 0.5 * healthy, job.said()  # NCCL alone loads both alike
        job.stop(fsdp)
        job.finish()
    print(job.said(300))
    assert_as_the_references(job, [replace(fsdp, steps=len(job.steps(fsdp))), *others])


def test_a_healthy_job_is_that_of_nccl_alone():
    programs, seen = [Program(name, steps=8) for name in ("ddp", "tp_fsdp", "moe")], []
    for launcher in ([], THESEUS_RUN):
        with Training(rate="50mbit") as job:
            job.on_gpus(script_of(*programs), launcher)
            job.finish()
            assert ("the net plugin carries" in job.said(len(job.lines))) == bool(launcher), job.said()
            values = [(step.loss, step.norm) for program in programs for step in job.steps(program)]
            seen.append((values, job.launches(), job.peak_memory()))
    assert seen[0] == seen[1] and all(seen[0])


@pytest.mark.exhaustive
def test_a_job_whose_theseus_is_disturbed_keeps_nccls_losses():
    programs = [Program(name, steps=12) for name in ("ddp", "fsdp", "hsdp", "moe")]
    outcomes = disturbed_job(programs, on_nccl(programs), seed=1)
    assert [each for each in outcomes if each.harm] == [] and any(each.was_hit for each in outcomes)


@pytest.mark.exhaustive
@pytest.mark.parametrize("names", ["ddp fsdp_bf16 fsdp_mixed moe pipeline graph llama trainer", "megatron"])
def test_programs(names):
    programs = [Program(name) for name in names.split()]
    with Training(programs[0].gpus) as job:
        job.on_gpus(script_of(*programs))
        job.finish()
    assert_as_the_references(job, programs)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("setup", "names"),
    [
        (Setup("2x4", "verbs"), "moe pipeline graph ddp fsdp fsdp_bf16 hsdp tp_fsdp"),
        (Setup("4x2", "verbs"), "hsdp tp_fsdp llama trainer megatron"),
    ],
    ids=["2x4", "4x2"],
)
def test_the_scoreboards_programs_run_on_eight_gpus(setup, names):
    programs = [Program(name, steps=2) for name in names.split()]
    with setup.hosts_for(programs[0], None) as job:
        job.on_gpus(script_of(*programs), STACKS["plugin"])
        job.finish()
    expected = references(*programs, hosts=job.bed.shape.hosts, gpus=job.ranks_per_host)
    for program in programs:
        assert len(job.steps(program)) == program.steps, job.said()
        assert not differences(job.steps(program), expected[program.name], program.tolerance)


@pytest.mark.exhaustive
def test_the_trainer_script_fine_tunes_distilgpt2():
    from huggingface_hub import snapshot_download

    # Virtual hosts do not reach the internet.
    model = snapshot_download("distilbert/distilgpt2", allow_patterns=["*.json", "*.txt", "*.safetensors"])
    script = [str(ROOT / "examples/08_finetune/finetune.py"), f"--model={model}", "--steps=3", "--length=32"]

    def steps_of(job):
        job.finish()
        log = json.loads((job.folder / "finetuned/trainer_state.json").read_text())["log_history"]
        return [Step(each["step"], each["loss"], each["grad_norm"]) for each in log if "loss" in each]

    with Training(gpus=1) as job:
        job.on_gpus([*script, "--device=cuda"])
        ours = steps_of(job)
        assert "theseus: GPU calls run on NCCL" in job.said(1000)
        assert job.bed.bytes()[1][0].sent > 3 * 4 * 80e6  # a gradient of 82 million floats in each step
    with Training(gpus=1) as job:
        job.on_gloo(script)
        gloos = steps_of(job)
    print(*ours, *gloos, sep="\n")
    assert len(ours) == 3
    assert differences(ours, gloos, Program("trainer").tolerance) == []
