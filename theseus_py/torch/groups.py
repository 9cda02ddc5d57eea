"""Makes our backend answer for the torch ProcessGroup that holds it."""

from __future__ import annotations

import functools
from typing import Any

import torch.distributed as dist

from theseus_py.torch import compat

NAME = "theseus"


def backend_of(group: Any) -> Any:
    """Return our backend of a process group; None where its CPU tensors go elsewhere."""
    if not in_use() or not isinstance(group, dist.ProcessGroup):
        return None
    backend = compat.cpu_backend(group)
    return backend if backend is not None and backend.name() == NAME else None


def in_use() -> bool:
    """Return whether this process has made a backend of ours."""
    return extend_process_groups.cache_info().currsize > 0


@functools.cache
def extend_process_groups() -> None:
    """Change torch's class. Only a process that makes a backend of ours calls this."""
    compat.forward_queries(backend_of)
    # For hermod.bind. On other groups the attribute stays missing.
    dist.ProcessGroup.bind_coflow = property(lambda group: backend_of(group).bind_coflow)  # type: ignore[attr-defined]
