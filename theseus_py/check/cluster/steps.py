"""Runs the steps of a cluster check in their order."""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Protocol

import msgspec

from theseus_py import __version__
from theseus_py.check.cluster import advice, gpu_steps, inventory, job_steps, nic_steps
from theseus_py.check.cluster.assumptions import assumptions_of
from theseus_py.check.cluster.control import Control
from theseus_py.check.cluster.result import LIBRARIES, Result
from theseus_py.check.cluster.state import State
from theseus_py.check.row import Row
from theseus_py.errors import TheseusError
from theseus_py.finding import Finding

__all__ = ["Progress", "check_cluster"]

_Step = tuple[str, Callable[[State], Iterator[Row]]]


class Progress(Protocol):
    """Hears of each step."""

    def begins(self, doing: str, so_far: Result) -> None: ...

    def has_ended(self, rows: list[Row], findings: list[Finding]) -> None: ...


def _steps(state: State, is_thorough: bool) -> Iterator[_Step]:
    """Faulty hosts are found first, so that the steps which need all ranks at once can do without them."""
    yield "Listing the hosts' NICs and GPUs", inventory.take_inventory
    yield "Tracing cables and MTUs", nic_steps.trace_cables
    yield "Measuring the NICs", nic_steps.measure_nics
    has_gpus = any(host.gpus for host in state.hosts)
    if has_gpus:
        yield "Measuring the GPUs", gpu_steps.measure_gpus
        yield "Trying Theseus's kernels on each host", gpu_steps.check_kernels
    yield "Running collectives in host memory", job_steps.try_host_memory
    for library, name in LIBRARIES.items() if has_gpus else ():
        yield f"Running collectives on all GPUs: {name}", partial(job_steps.compare_libraries, library=library)
    yield "Rehearsing healing", job_steps.rehearse_healing
    if has_gpus and is_thorough:
        yield "Checking one host's GPUs thoroughly, for up to 6 minutes", gpu_steps.check_thoroughly


def check_cluster(control: Control, time_limit: float, progress: Progress, *, is_thorough: bool = False) -> Result:
    """All launched processes call it. If one of them is lost, the result has what was found until then."""
    result, start = Result(theseus=__version__, time=time.time()), time.monotonic()
    state = State(control, result, time_limit)

    def concluded(error: str) -> Result:
        assumptions = assumptions_of(state.usable_hosts, state.samples)
        copy = msgspec.structs.replace(result, error=error, assumptions=assumptions, seconds=time.monotonic() - start)
        advice.conclude(copy)
        return copy

    try:
        for doing, step in _steps(state, is_thorough):
            progress.begins(doing, concluded(f'it is still running, or was stopped, in the step "{doing}"'))
            known, begin = set(result.findings), time.monotonic()
            rows = list(step(state))
            rows[:1] = [
                replace(row, values={**row.values, "step_seconds": time.monotonic() - begin}) for row in rows[:1]
            ]
            result.parts += rows
            progress.has_ended(rows, [finding for finding in result.findings if finding not in known])
    except TheseusError as error:
        return concluded(f"a process of the check was lost: {error.message}")
    except Exception as error:  # minutes of a large cluster are not lost to a bug in a later step
        traceback.print_exception(error)
        return concluded(f"it has a bug, which you may report with this output: {error!r}")
    return concluded("")
