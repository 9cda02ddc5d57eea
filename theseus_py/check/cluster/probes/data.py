"""Runs every kind of call, and checks the results."""

from __future__ import annotations

from collections.abc import Iterator

from theseus_py import Communicator, _core, check
from theseus_py.check.part import meet
from theseus_py.check.row import BAD, Row
from theseus_py.check.trials import try_on_gpus, try_on_host


def on_host() -> Iterator[Row]:
    """One rank of all launched processes. Yields no row unless it fails."""
    try_on_host(Communicator.init(*meet(_core.create_fresh_unique_id), host_memory=True))
    yield from ()


def on_own_gpus(time_limit: float) -> Iterator[Row]:
    """Leaves the verdict on the kernels. A process that sees only some GPUs does not replace a pass of more of them."""
    machine = check.survey(time_limit)
    if machine is None or all(
        gpu.verdict and gpu.verdict.passed and len(gpu.verdict.gpus) > len(machine.gpus) for gpu in machine.gpus
    ):
        return
    if reason := check.check(machine, time_limit).reason:
        yield Row("kernels", "on this host", BAD, note=reason)


def on_gpu(ordinal: int) -> Iterator[Row]:
    """One rank of all GPUs, on Theseus's kernels. Yields no row unless it fails."""
    try_on_gpus([Communicator.init(*meet(_core.create_fresh_unique_id), device=ordinal)])
    yield from ()
