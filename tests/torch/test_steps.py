"""The optimizer's hook counts each training step once, and takes nothing from a program."""

import subprocess
import sys

import pytest

PROGRAM = """
import warnings, torch, theseus_py
from theseus_common.steps import steps

def optimizer(kind=torch.optim.SGD):
    weight = torch.nn.Parameter(torch.ones(2))
    weight.grad = torch.ones(2)
    return kind([weight], lr=0.5)

class Derived(torch.optim.SGD):
    def step(self):
        super().step()

def counted(*optimizers):
    before = steps.count
    for _ in range(5):
        for each in optimizers:
            each.step()
    return steps.count - before

import gc
for kinds in ([torch.optim.SGD], [torch.optim.SGD, torch.optim.Adam], [Derived]):
    assert counted(*map(optimizer, kinds)) == 5, kinds
    gc.collect()

with warnings.catch_warnings():
    warnings.simplefilter("error", UserWarning)
    compiled = optimizer()
    step = torch.compile(lambda: compiled.step(), backend="eager")
    for _ in range(4):
        step()
    with torch._dynamo.config.patch(error_on_recompile=True):
        step()
assert compiled.param_groups[0]["params"][0].tolist() == [-1.5, -1.5]
assert steps.count == 0, "a count that has stopped must not be shown as exact"

theseus_py.step(3)
assert counted(optimizer()) == 0 and steps.count == 3
"""


@pytest.mark.slow
def test_steps_are_counted_once():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
