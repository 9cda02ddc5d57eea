"""NVIDIA's compiler, for the gates."""

from __future__ import annotations

import pytest
from device.nvrtc import OLDEST, Nvrtc

from theseus_py import _core, errors


@pytest.fixture(scope="session")
def nvrtc() -> Nvrtc:
    """Return the NVRTC that the library itself would use, or skip."""
    try:
        found = _core.KernelCompiler()
    except errors.TheseusError as error:
        pytest.skip(str(error))
    if found.version < OLDEST:
        pytest.skip(f"{found.path} is older than CUDA 12.9; name a newer one in THESEUS_NVRTC")
    return Nvrtc(found.path)
