"""An agent counts the iterations of the training: not other bars in its log, and not numbers that jump."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable

import pytest

from leveller.agent.jobs import AgentJobs
from leveller.core.marking import Marking
from leveller.core.profiling import Profiler
from leveller.tracker import LineParser


def counted(lines: Iterable[str]) -> int:
    """Iterations that are reported of a log that gets one line a second."""
    parser, jobs = LineParser(), AgentJobs({}, Marking(), 300.0)
    jobs.flows({"job": {}})
    for second, line in enumerate(lines):
        for each in parser.feed(line.encode() + b"\n", float(second)):
            jobs.iteration("job", each.step, each.time)
    return jobs.report(0, 1e4).jobs[0].completed


def bars(steps: Iterable[int], total: object, name: str = "", unit: str = "it") -> list[str]:
    return [f"{name and name + ': '} 10%|#   | {step}/{total} [00:10<01:30,  1.00{unit}/s]" for step in steps]


def lines(steps: Iterable[int], total: object = 900) -> list[str]:
    return [f" [2031-02-03 04:05:06] iteration {step:8d}/{total:>8} | consumed samples: 16 |" for step in steps]


BEFORE = {
    "a quick download": bars([0, 3000, 7000], 7000),
    "a long one": bars(range(121), 120),
    "one that erases itself early": bars(range(0, 950, 10), 1000),
    "one that was interrupted": bars(range(10), 5000),
    "two bars": bars(range(5), 4) + bars(range(0, 2001, 100), 2000),
    "a named bar": bars(range(200), 5000, "Tokenizing train dataset"),
    "another unit": bars(range(200), 5000, unit=" examples"),
}
TRAININGS = {"lines": lines(range(41)), "bar": bars(range(41), 800), "named bar": bars(range(41), 800, "Steps")}


@pytest.mark.parametrize("before", BEFORE)
@pytest.mark.parametrize("training", TRAININGS)
def test_bars_before_the_training_do_not_count(before: str, training: str) -> None:
    assert counted(BEFORE[before] + TRAININGS[training]) == 40


@pytest.mark.parametrize("length", [5, 100])
def test_evaluations_do_not_count_however_long(length: int) -> None:
    evaluation = bars(range(length + 1), length)
    log = evaluation + [line for at in (0, 40, 80) for line in bars(range(at, at + 40), 500) + evaluation]
    assert counted(log + bars([120], 500)) == 120


def test_sparse_lines_do_not_displace_a_bar_that_advances() -> None:
    log = [line for step in range(50) for line in bars([step], 500) + lines([step] * (step % 20 == 19))]
    assert counted(log) == 49


@pytest.mark.parametrize(
    "log, iterations",
    [
        (bars([0, *range(600, 611)], 9000), 10),
        (bars([0, *range(60000, 60011)], 90000), 10),
        (lines([*range(11), *range(700, 711)]), 20),
        (lines([*range(11), 10**14, *range(11, 21)]), 19),
        (lines(range(0, 5001, 500)), 5000),
        (lines([0, 1, *range(10, 101, 10)]), 100),
        (lines(range(11), 10) + lines(range(11, 21), 20), 20),
    ],
    ids=["resumed", "resumed late", "skips ahead", "stray number", "sparse", "first step logged", "prolonged"],
)
def test_only_strides_that_can_have_been_trained_count(log: list[str], iterations: int) -> None:
    assert counted(log) == iterations


PREFIXES: dict[str, Callable[[str], str]] = {
    "pdsh": lambda line: f"test-node-1: {line}",
    "pdsh and torchrun": lambda line: f"10.0.0.7: [rank0]:{line}",
    "ray": lambda line: f"\x1b[36m(RayTrainWorker pid=77, ip=10.0.0.1)\x1b[0m {line}",
    "containerd": lambda line: f"2031-02-03T04:05:06.000000007+01:00 stderr F {line}",
    "kubectl": lambda line: f"[pod/eval-0/main] {line}",
    "compose": lambda line: f"trainer-1  | {line}",
    "docker": lambda line: json.dumps({"log": f"\r{line}\n", "stream": "stderr"}, separators=(",", ":")),
    "unknown": lambda line: f"Feb  3 04:05:06 gpu7 python[12]: {line}",
}
KINDS = {
    "bar": bars(range(6), 50),
    "bar without a total": [f"{step}it [00:10,  1.00it/s]" for step in range(6)],
    "epochs without a total": [
        f"Epoch {step // 3}: |   | {step % 3 + 1}/? [00:10<00:00,  1.00it/s]" for step in range(6)
    ],
    "bar named by its loss": [line for step in range(6) for line in bars([step], 50, f"Epoch 1/3 val_loss=0.{step}")],
    "megatron without a total": lines(range(6), "infinity"),
    "nanogpt": [f"iter {step}: loss 3.2, time 9ms" for step in range(6)],
}


@pytest.mark.parametrize("prefix", PREFIXES)
@pytest.mark.parametrize("kind", KINDS)
def test_prefixes_hide_nothing(prefix: str, kind: str) -> None:
    assert counted(map(PREFIXES[prefix], KINDS[kind])) == 5


def test_a_late_host_is_no_restart() -> None:
    assert counted(f"node-{host}: {line}" for host in (2, 10) for line in lines(range(6))) == 5


def test_a_job_whose_count_begins_anew_is_profiled_anew() -> None:
    profiler = Profiler(iterations=2)
    told = [bool(profiler.update(0.0, {"job": count}, (), {})) for count in (50, 60, 70, 80, 1)]
    assert told == [True, True, False, False, True]
