"""Our libnccl.so.2 in place of NVIDIA's, without LD_PRELOAD: the loader takes the one of that name that it has."""

from __future__ import annotations

import ctypes
import os
import warnings
from pathlib import Path

_LIBRARY = "libnccl.so.2"


def library_path() -> Path:
    """Return our libnccl.so.2, as installed with the package. FileNotFoundError where it was not built."""
    path = Path(__file__).parent / "lib" / _LIBRARY
    if path.exists():
        return path
    raise FileNotFoundError(f"{_LIBRARY} is not there: build it with `pip install .`, or `make build` in the sources")


def replace_nccl() -> bool:
    """Make Theseus the NCCL of whatever this process loads from now on: PyTorch, CuPy.

    Returns False, and changes nothing, where another NCCL came first: its users would hand us its handles.
    Raises FileNotFoundError where the library was not built.
    """
    ours = str(library_path())
    first = _handle_if_loaded(_LIBRARY)
    if first is not None and first != _handle_if_loaded(ours):
        return False
    ctypes.CDLL(ours, os.RTLD_GLOBAL)
    return True


def replace_nccl_or_warn() -> None:
    """For a process that asked for Theseus by THESEUS_DEVICE: a RuntimeWarning where it keeps another NCCL."""
    if not replace_nccl():
        warnings.warn(
            f"THESEUS_DEVICE is set, but another {_LIBRARY} was loaded before theseus_py: PyTorch's nccl backend and "
            "CuPy stay on that NCCL. Import theseus_py first, or start the program with `theseus run --`",
            RuntimeWarning,
            stacklevel=2,
        )


def _handle_if_loaded(name: str) -> int | None:
    try:
        return ctypes.CDLL(name, os.RTLD_NOLOAD)._handle
    except OSError:
        return None
