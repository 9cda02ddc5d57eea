"""How `theseus run` gives the real NCCL the profiler plugin, through which the agents see its calls and flows."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from theseus_py.cli.console import Failure, core, warn
from theseus_py.drop_in import has_driver
from theseus_py.errors import TheseusError
from theseus_py.launch import Place, launched

__all__ = ["profiler_settings", "real_nccl", "warn_of_old_nccl"]

_OLDEST_NCCL = (2, 27)
_FIRST_PORT, _PORTS = 61000, 4000  # csrc/profiler/meeting.cc
_LOSS = "so neither healing nor theseus diagnose sees what NCCL runs"


def profiler_settings(environment: Mapping[str, str], library: Path, *, required: bool) -> dict[str, str]:
    """Returns the variables to set. Ours loads the user's profiler. If they want none, `required` raises Failure."""
    place = _place(environment)
    users = environment.get("NCCL_PROFILER_PLUGIN", "")
    if users.lower() == "none":
        if required:
            raise Failure(f"--watch needs a profiler plugin: unset NCCL_PROFILER_PLUGIN={users}", exit_code=2)
        return {}
    changes = _plugins(environment, library)
    # The plugin itself knows only MASTER_ADDR, and not Slurm's list of nodes.
    is_known = environment.get("MASTER_ADDR") or environment.get("THESEUS_PROFILER_ROOT")
    if place is not None and place.address and place.port and not is_known:
        changes["THESEUS_PROFILER_ROOT"] = f"{place.address}:{_FIRST_PORT + place.port % _PORTS}"
    return changes


def _plugins(environment: Mapping[str, str], library: Path) -> dict[str, str]:
    users = environment.get("NCCL_PROFILER_PLUGIN")
    named = os.fsdecode(core().setting_in_nccl_files("NCCL_PROFILER_PLUGIN")) if users is None else users
    others = [each for each in named.split(",") if Path(each.strip()).name not in ("", "theseus", library.name)]
    if "," in named:  # so this NCCL loads several by itself
        return {"NCCL_PROFILER_PLUGIN": ",".join([*others, str(library)])}
    changes = {"NCCL_PROFILER_PLUGIN": str(library)}
    # The plugin reads the settings files itself, on its own host.
    if users and others and not environment.get("THESEUS_PROFILER_NEXT"):
        changes["THESEUS_PROFILER_NEXT"] = users
    return changes


def real_nccl() -> tuple[str, tuple[int, ...]] | None:
    """Returns the path and the version of NVIDIA's library; None if there is none, or if the program brings its own."""
    if not has_driver():
        return None
    try:
        path, version = core().find_nccl()
    except TheseusError:
        return None
    return path, tuple(map(int, version.split(".")))


def warn_of_old_nccl(environment: Mapping[str, str]) -> None:
    """An NCCL that cannot load the plugin goes on without a word."""
    place = _place(environment)
    found = real_nccl() if place is None or place.rank == 0 else None
    if found is not None and found[1] < _OLDEST_NCCL:
        path, version = found[0], ".".join(map(str, found[1]))
        warn(f"NCCL {version} ({path}) cannot load the profiler plugin, {_LOSS}; that needs NCCL 2.27 or newer")


def _place(environment: Mapping[str, str]) -> Place | None:
    try:
        return launched(environment)
    except TheseusError:
        return None
