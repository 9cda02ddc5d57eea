"""Runs every kind of call among all ranks, and checks the results."""

from __future__ import annotations

from collections.abc import Iterator

from theseus_py import Communicator, _core
from theseus_py.check.part import meet
from theseus_py.check.row import Row
from theseus_py.check.trials import try_on_gpus, try_on_host


def on_host() -> Iterator[Row]:
    """Yields no row unless it fails."""
    try_on_host(Communicator.init(*meet(_core.create_fresh_unique_id), host_memory=True))
    yield from ()


def on_gpu(ordinal: int) -> Iterator[Row]:
    """The same on Theseus's kernels."""
    try_on_gpus([Communicator.init(*meet(_core.create_fresh_unique_id), device=ordinal)])
    yield from ()
