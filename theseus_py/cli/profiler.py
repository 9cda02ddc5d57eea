"""How `theseus run` gives the real NCCL the profiler plugin, through which the agents see its calls and flows."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from theseus_py.cli.console import Failure, core, warn
from theseus_py.drop_in import has_driver
from theseus_py.errors import TheseusError
from theseus_py.launch import Place, launched

__all__ = ["profiler_settings", "warn_of_old_nccl"]

_OLDEST_NCCL = (2, 27)
_FIRST_PORT, _PORTS = 61000, 4000  # csrc/profiler/meeting.cc
_LOSS = "so neither healing nor theseus diagnose sees what NCCL runs"


def profiler_settings(environment: Mapping[str, str], library: Path, *, required: bool) -> dict[str, str]:
    """Returns the variables to set. NCCL loads one profiler, so the user's stays; that is a Failure if `required`."""
    place = _place(environment)
    own = environment.get("NCCL_PROFILER_PLUGIN", "")
    if own and Path(own).name != library.name:
        if required:
            raise Failure(f"NCCL loads only one profiler: unset NCCL_PROFILER_PLUGIN={own} to use --watch", exit_code=2)
        if own.lower() != "none" and (place is None or place.rank == 0):
            warn(f"NCCL_PROFILER_PLUGIN={own} stays, {_LOSS}")
        return {}
    changes = {"NCCL_PROFILER_PLUGIN": str(library)}
    # The plugin itself knows only MASTER_ADDR, and not Slurm's list of nodes.
    is_known = environment.get("MASTER_ADDR") or environment.get("THESEUS_PROFILER_ROOT")
    if place is not None and place.address and place.port and not is_known:
        changes["THESEUS_PROFILER_ROOT"] = f"{place.address}:{_FIRST_PORT + place.port % _PORTS}"
    return changes


def warn_of_old_nccl(environment: Mapping[str, str]) -> None:
    """An NCCL that cannot load the plugin goes on without a word."""
    place = _place(environment)
    if (place is not None and place.rank != 0) or not has_driver():
        return
    try:
        path, version = core().find_nccl()
    except TheseusError:
        return  # the program may bring its own
    if tuple(map(int, version.split("."))) < _OLDEST_NCCL:
        warn(f"NCCL {version} ({path}) cannot load the profiler plugin, {_LOSS}; that needs NCCL 2.27 or newer")


def _place(environment: Mapping[str, str]) -> Place | None:
    try:
        return launched(environment)
    except TheseusError:
        return None
