"""`theseus run --hermod` finds the roles that a program has configured, and changes no loss."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from benchmarks.rigs.cluster import THESEUS
from theseus_common.hermod_start import _Guard

HERE = Path(__file__).parent
ALL = "[0, 1, 2, 3]"


def theseus_run(*arguments, **variables):
    variables |= {"PYTHONPATH": str(HERE.parents[1]), "LOCAL_WORLD_SIZE": "2", "OMP_NUM_THREADS": "1"}
    command = [*THESEUS, "run", *map(str, arguments)]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=200, check=False)


def train(ranks, names, *options):
    """Returns the losses and norms, and what Hermod said."""
    with tempfile.TemporaryDirectory() as folder:
        done = theseus_run(*options, "--", sys.executable, HERE / "auto_program.py", ranks, folder, *names)
    assert done.returncode == 0, done.stderr
    values = re.findall(r"loss \S+ norm \S+", done.stdout)
    assert len(values) >= 3 * len(names)
    return values, re.findall(r"^hermod: (.*)", done.stderr, re.MULTILINE)


def check(ranks, expected):
    values, said = train(ranks, expected, "--replace-gloo", "--hermod")
    assert len(said) == len(expected), said
    for line, end in zip(said, expected.values(), strict=True):
        assert line.endswith(end), said
    assert train(ranks, expected, "--replace-gloo") == (values, [])


@pytest.mark.exhaustive
def test_roles_and_losses():
    expected = {
        "moe": "has a known role; name them with hermod.bind",
        "buckets": f"DistributedDataParallel (layers 2, stages 1, micro-batches 4); groups: dp {ALL}",
        "experts": f"groups: ep {ALL}",
        "pipeline": f"(layers 8, stages 4, micro-batches 4); groups: pp {ALL}",
        "hsdp": "(layers 2, stages 1, micro-batches 1); groups: dp [0, 2], param [0, 1]",
        "tp_fsdp": "groups: param [0, 2]",
        "compiled_inside": f"micro-batches 4); groups: dp {ALL}",
        "manual_tag": f"groups: param {ALL}",
        "manual_watch": f"watched already (layers 2, stages 1, micro-batches not counted); groups: param {ALL}",
        "late_watch": f"groups: dp {ALL}",
        "manual_bind": f"groups: pp {ALL} (bound by the program); the program's own configure() applies",
        "unsearchable": "NotImplementedError: no children",
    }
    check(4, expected)


@pytest.mark.exhaustive
def test_compiled_models():
    check(2, {"compiled_outside": "dp [0, 1]", "compiled_function": "dp [0, 1]", "compiled_layers": "param [0, 1]"})


@pytest.mark.exhaustive
def test_a_dimension_named_dp_gets_no_role_that_the_model_contradicts():
    expected = {
        "world_mesh": "name them with hermod.bind",
        "second_optimizer": "FSDPSequential and Linear (layers 2, stages 1, micro-batches 1); groups: param [0, 2]",
    }
    check(4, expected)


@pytest.mark.exhaustive
def test_it_says_why_it_does_nothing():
    [said] = train(2, ["ddp"], "--hermod")[1]
    assert said.endswith("add --replace-gloo")
    assert "hermod: did nothing" in theseus_run("--hermod", sys.executable, "-c", "import torch", RANK="0").stderr


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_only_the_rank_speaks_and_not_its_workers(method, tmp_path):
    (tmp_path / "train.py").write_text(f"""
import multiprocessing
from theseus_common.hermod_start import start
start(list)  # as importing torch does under --hermod
if __name__ == "__main__":
    worker = multiprocessing.get_context({method!r}).Process(target=list)
    worker.start()
    worker.join()
""")
    environment = os.environ | {"PYTHONPATH": str(HERE.parents[1]), "RANK": "0"}
    done = subprocess.run([sys.executable, tmp_path / "train.py"], env=environment, capture_output=True, text=True)
    assert (done.returncode, done.stderr.count("hermod: did nothing")) == (0, 1), done.stderr


def test_every_rank_reports_its_error(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "torch", Mock(**{"distributed.get_rank.return_value": 3}))
    _Guard(Mock(side_effect=ImportError("no hermod"))).after_step(None)
    assert capsys.readouterr().err == "hermod: rank 3 stopped looking for models: ImportError: no hermod\n"


def test_it_must_see_the_calls():
    done = theseus_run("--hermod", "--watch", "true")
    assert done.returncode == 2 and "--hermod must see" in done.stderr


@pytest.mark.parametrize("rounds", ["1", "101", "many"])
def test_the_rounds_of_a_comparison_are_checked(rounds, monkeypatch):
    from hermod.torch.auto.comparison import Comparison

    assert theseus_run("--hermod-compare", rounds, "true").returncode == 2
    monkeypatch.setenv("HERMOD_COMPARE", rounds)
    with pytest.raises(ValueError, match=f"HERMOD_COMPARE is '{rounds}'; give a number of rounds from 2 to 100"):
        Comparison()


@pytest.mark.parametrize("ending", ["graph", "error", "exit"])
def test_a_comparison_that_ends_early_leaves_hermod_on(ending, monkeypatch):
    from hermod.torch.auto import comparison
    from hermod.torch.auto.job import Job

    monkeypatch.setenv("HERMOD_COMPARE", "5")
    monkeypatch.setattr(comparison, "steps", steps := Mock(by_optimizers=0))
    monkeypatch.setattr(comparison, "_core", core := Mock())
    job, optimizer = Job(), Mock()
    while core.suspend.call_args != call(True):
        steps.by_optimizers += 1
        job.after_step(optimizer)
        assert steps.by_optimizers < 30
    if ending == "graph":
        steps.by_optimizers = 0
        assert "a CUDA graph" in job.after_step(optimizer)[1]
    elif ending == "error":
        monkeypatch.setattr(job, "_search", Mock(side_effect=KeyError))
        with pytest.raises(KeyError):
            job.after_step(Mock())
    else:
        assert "the job ended before two rounds were complete" in job.finish()[1]
    assert core.suspend.call_args == call(False) and job.finish() == [None, None]


_COMPILES_LATE = """
import sys, torch
from unittest.mock import patch
import hermod
from hermod import _core

optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=1)
with patch.object(_core, "suspend", wraps=_core.suspend) as suspend:
    for _ in range(30):
        with hermod.coflow(layer=int(sys.argv[1]) or None):
            optimizer.step()
        if suspend.call_args.args == (True,):
            torch.compile(optimizer.step, backend="eager")()
            break
    assert suspend.call_args.args == (False,)
"""


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("layer", "reason"), [(0, "no call has a tag"), (1, "an optimizer steps inside torch.compile")]
)
def test_it_says_why_it_cannot_compare(layer, reason):
    done = theseus_run("--hermod-compare=2", sys.executable, "-c", _COMPILES_LATE, layer)
    assert done.returncode == 0 and f"hermod: cannot compare: {reason}" in done.stderr, done.stderr
