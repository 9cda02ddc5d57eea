"""Makes the backend of one process group: compiled where that is possible, else the Python adapter."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

import theseus_py
from theseus_py.settings import setting
from theseus_py.torch import extension, rendezvous


def say(text: str) -> None:
    """Print one line for the user."""
    print(f"theseus: {text}\n", end="", file=sys.stderr, flush=True)


def compiled_file(*, retry: bool = False) -> Path:
    """Return the compiled adapter, compiling it if need be. Raises extension.Unavailable."""
    found = extension.Extension.installed(Path(theseus_py.__file__).parent)
    return found.find_or_build(extension.cache_folder(), say, retry=retry)


@functools.cache
def compiled_adapter() -> ModuleType | None:
    """Return the compiled adapter, or None to fall back to the Python one, with one warning per host."""
    wanted = setting("THESEUS_TORCH_ADAPTER")
    if wanted == "python":
        return None
    first_of_host = os.environ.get("LOCAL_RANK", "0") == "0"
    try:
        module = extension.load(compiled_file())
    except extension.Unavailable as reason:
        if wanted == "compiled":
            raise RuntimeError(f"THESEUS_TORCH_ADAPTER=compiled, but {reason}") from None
        if first_of_host:
            say(
                f"the torch backend runs without its compiled part: {reason}. Until then, a group cannot mix backends, "
                "and sparse tensors, tensor subclasses, torch.compile, the profiler and the flight recorder do not work"
            )
        return None
    if not module.records_flights and first_of_host:
        say("torch's flight recorder will not see this job: its functions were not found in this torch's symbol table")
    return module


def _offer_buckets() -> None:
    """DDP asks a backend for its buckets only under this setting, which would also change what it does with NCCL."""
    if not torch.cuda.is_available():
        os.environ.setdefault("DDP_DISABLE_COMM_MEM", "0")


def create(
    store: Any, rank: int, size: int, timeout: float, name: str, global_ranks: Sequence[int], label: str = "theseus"
) -> Any:
    """Join a group. `global_ranks` is empty for the world; `label` is the backend that the program asked for."""
    adapter = compiled_adapter()
    if adapter is None:
        from theseus_py.torch.backend import ProcessGroupTheseus

        return ProcessGroupTheseus(store, rank, size, timeout, name=name)
    _offer_buckets()
    group = rendezvous.join(store, rank, size, timeout, name)
    return adapter.BackendTheseus(group.capsule(), label, list(global_ranks or range(size)))
