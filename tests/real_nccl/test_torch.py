"""PyTorch's backends nccl and nccl2 on NVIDIA's NCCL, alone and under Theseus. The run ends with the counts of each.

The cases are those of abi/test_process_group_nccl.py, but for the ones that expect Theseus's own errors, imports or
tags, or its calls on host memory.
"""

import re

import pytest
from abi.test_process_group_nccl import Runner, environment_for, is_nccl2
from abi.test_process_group_nccl import python as python
from abi.test_process_group_nccl import stubs as stubs

from real_nccl.jobs import ALONE, environment_of

# NCCL's abort and destroy wait for the other ranks of their host, so a rank that calls neither is on a host of its own.
# 2: PyTorch aborts, and lets the process live.
ABORTS = {"stays": 1, "hosts": 2, "TORCH_NCCL_ASYNC_ERROR_HANDLING": "2"}
# The arguments of a Runner.
CASES = {
    "eager": ((2, "collectives", "eager"), {}),
    "training": ((2, "training"), {}),
    "batches": ((2, "ring"), {}),
    "shrink": ((3, "shrink"), {"stays": 2, "hosts": 2}),
    "lazy": ((2, "collectives", "lazy"), {}),
    "polled": ((2, "collectives", "polled"), {"TORCH_NCCL_USE_COMM_NONBLOCKING": "1"}),
    "eager-of-4": ((4, "collectives", "eager"), {}),
    "lazy-of-4-on-2-hosts": ((4, "collectives", "lazy"), {"hosts": 2}),
    "training-of-4": ((4, "training"), {}),
    "batches-of-3": ((3, "ring"), {}),
    "caller-aborts": ((2, "kernel_is_aborted", "caller"), ABORTS),
    "watchdog-aborts": ((2, "kernel_is_aborted", "watchdog"), ABORTS),
}
# What NCCL says of a parent that is still splitting, and of a child that is not ready.
TOO_EARLY = r"before the previous operation returned ncclSuccess|root should be in the 0\.\.0 range"


@pytest.mark.sample(2)
@pytest.mark.parametrize("stack", ["nccl over Theseus", "nccl2 over Theseus", "nccl alone", "nccl2 alone"])
@pytest.mark.parametrize("case", CASES)
def test_case(newest, python, stubs, case, stack, tmp_path, request):
    backend, alone, release = stack.split()[0], stack.endswith("alone"), f"NCCL {newest.folder.name}"
    library = f"{release} alone" if alone else f"Theseus over {release}"
    request.node.user_properties.append(("stack", f"PyTorch's {backend} on {library}"))
    of_machine = environment_of(newest, ALONE if alone else "nccl", tmp_path, {})
    arguments, keywords = CASES[case]
    try:
        Runner(python, environment_for(backend, stubs, of_machine), tmp_path)(*arguments, **keywords)
    except AssertionError as error:
        if case == "polled" and alone and is_nccl2(backend) and re.search(TOO_EARLY, str(error)):
            pytest.xfail("nccl2 does not wait for a non-blocking ncclCommSplit")
        raise
    said = (tmp_path / "rank0.txt").read_text()
    assert (f"theseus: GPU calls run on {release} because" in said) != alone, said
