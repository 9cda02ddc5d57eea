"""The torch.distributed backend "theseus" for CPU tensors.

    import torch.distributed as dist
    dist.init_process_group("theseus")

No import is needed if the package is installed: torch (2.5 and later) calls `autoload` when it is imported, and torch
2.14 and later finds `register` by name. For older torch, `import theseus_py.torch` after `import torch` does it.
"""

from __future__ import annotations

import importlib.util
from datetime import timedelta
from typing import Any

__all__ = ["autoload", "monitored_barrier", "register"]

# torch imports this module by its entry points while it is itself being imported, and this module imports torch below:
# whatever comes first, everything above the last line is defined before torch looks for it.


def register(*, lazily: bool = False) -> None:
    """Register the backend name "theseus". Does nothing if torch.distributed is unavailable or already knows it.

    With `lazily`, the entry in torch's plugin table is added only when a group asks for the backend.
    """
    import torch.distributed as dist

    if dist.is_available():
        from theseus_py.torch import registration

        registration.declare()
        if not lazily:
            registration.add_plugin()


def autoload() -> None:
    """Entry point of group torch.backends. Never raises: an import of torch must not fail because of us."""
    try:
        from theseus_common.captures import announce_captures
        from theseus_py.progress import follow_optimizers

        register(lazily=True)
        follow_optimizers()
        announce_captures()
    except Exception as error:
        import warnings

        warnings.warn(f"the torch backend 'theseus' is not available: {error}", stacklevel=2)


def monitored_barrier(
    group: Any = None, timeout: timedelta | float | None = None, wait_all_ranks: bool = False
) -> None:
    """Wait for all ranks. If some miss the timeout, fail on all ranks (rank 0 first) and name the missing ones.

    With `wait_all_ranks`, the error names all missing ranks instead of the first.
    """
    from theseus_py.torch import registration

    registration.monitored_barrier(group, timeout, wait_all_ranks)


# An explicit import without torch is an error, but the import that torch itself makes must not fail.
if importlib.util.find_spec("torch") is None:
    raise ModuleNotFoundError("theseus_py.torch needs PyTorch: pip install torch", name="torch")
autoload()
