"""Makes the backend of one process group: compiled where that is possible, else the Python adapter."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import theseus_py
from theseus_py import _core, launch
from theseus_py.errors import TheseusError
from theseus_py.settings import setting
from theseus_py.torch import compat, extension, groups, reconfigure, rendezvous
from theseus_py.torch.notices import say, say_once


def installed_extension() -> extension.Extension:
    """Return the compiled adapter's sources, for this interpreter's torch. Raises extension.Unavailable."""
    return extension.Extension.installed(Path(theseus_py.__file__).parent)


def compiled_file(*, retry: bool = False) -> Path:
    """Return the compiled adapter; if need be it is compiled, into the package if that can be written.

    Raises extension.Unavailable.
    """
    adapter = installed_extension()
    if os.access(adapter.sources, os.W_OK):
        adapter.build_into_package()
    return Path(str(adapter.load(extension.cache_folders(), say, retry=retry).__file__))


def _local_rank() -> int:
    if "LOCAL_RANK" in os.environ:
        return int(os.environ["LOCAL_RANK"] != "0")
    with contextlib.suppress(TheseusError):
        if place := launch.launched(os.environ):
            return place.local_rank or 0
    return 0


@functools.cache
def compiled_adapter() -> ModuleType | None:
    """Return the compiled adapter, or None to fall back to the Python one, with one warning per host."""
    wanted = setting("THESEUS_TORCH_ADAPTER")
    if wanted == "python":
        return None
    local_rank = _local_rank()
    try:
        module = installed_extension().load(extension.cache_folders(), say)
    except extension.Unavailable as reason:
        if wanted == "compiled":
            raise RuntimeError(f"THESEUS_TORCH_ADAPTER=compiled, but {reason}") from None
        say_once(
            f"the torch backend runs without its compiled part: {reason}. Until then, a group cannot mix backends, "
            "and sparse tensors, tensor subclasses, torch.compile, the profiler and the flight recorder do not work",
            local_rank,
        )
        return None
    if module.torch_records_flights and not module.records_flights:
        say_once("torch's flight recorder may not see this job: it was not found in this build of torch", local_rank)
    return module


def create(  # lizard forgives: most of its parameters are those that torch gives a backend
    store: Any,
    rank: int,
    size: int,
    timeout: float,
    name: str,
    global_ranks: Sequence[int],
    label: str = groups.NAME,
    subclass: Any = None,
    *,
    reconfigurable: bool = False,
    lineage: str = "",
    choice: str = "",
) -> Any:
    """Join a group; a `reconfigurable` one only when it is reconfigured.

    `global_ranks` is empty for the world, `label` is the backend that the program asked for, and `subclass` is made
    instead of the compiled adapter's class. `lineage` and `choice` are as in `rendezvous.join`.
    """
    adapter = compiled_adapter()
    groups.extend_process_groups()
    if adapter is None or adapter.records_flights:
        compat.leave_recording_to(groups.NAME)
    if reconfigurable:
        group, handle = _core.ProcessGroup.unjoined(size, rank, timeout), reconfigure.new_handle(store, label)
    else:
        group, handle = rendezvous.join(store, rank, size, timeout, name, label, lineage, choice), ""
    if adapter is None:
        from theseus_py.torch.backend import ProcessGroupTheseus

        compat.add_gloo_statics(ProcessGroupTheseus)
        return ProcessGroupTheseus(store, rank, size, name=name, label=label, group=group, handle=handle)
    compat.add_gloo_statics(adapter.BackendTheseus)
    return (subclass or adapter.BackendTheseus)(group.capsule(), label, list(global_ranks or range(size)), handle)
