"""PyTorch's CUDA build on the emulated machine: where it is, and the libraries that it needs there."""

from __future__ import annotations

import fcntl
import functools
import hashlib
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from benchmarks.rigs import stubs
from benchmarks.rigs.machine import CACHES, ROOT
from benchmarks.rigs.real_nccl import OF_PYTORCH

PYTHON = Path(os.environ.get("THESEUS_TEST_TORCH_CUDA_PYTHON", ROOT / "build/cuda-venv/bin/python")).absolute()
_OPERATORS = Path(__file__).with_name("operators.cc")
_FIND_TORCH = "import importlib.util; print(importlib.util.find_spec('torch').submodule_search_locations[0])"
_COMPILE = ["c++", "-std=c++20", "-O1", "-fPIC", "-shared"]


def python_for(nccl: str) -> Path:
    """Returns the interpreter whose PyTorch imports on this release of NCCL."""
    return ROOT / "build" / f"torch-{OF_PYTORCH[nccl]}" / "bin" / "python" if nccl in OF_PYTORCH else PYTHON


@functools.cache
def libraries(python: Path = PYTHON) -> Path:
    """Returns the folder with the operators and the stubs of NVIDIA's libraries, which are built once for a content."""
    torch = Path(subprocess.check_output([python, "-c", _FIND_TORCH], text=True).strip())
    sources = "".join(file.read_text() for file in (_OPERATORS, Path(stubs.__file__), torch / "version.py"))
    folder = CACHES / "theseus" / "cuda-torch" / hashlib.sha256(f"{_COMPILE}{sources}".encode()).hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "operators.so").exists():
            stubs.build(torch, folder)
            linked = [f"-L{torch}/lib", "-lc10", "-ltorch_cpu", "-ltorch_cuda"]
            subprocess.run(
                [*_COMPILE, f"-isystem{torch}/include", _OPERATORS, *linked, "-o", folder / "new"], check=True
            )
            (folder / "new").rename(folder / "operators.so")
    return folder


def with_operators(machine: Mapping[str, str], flops: float = 0, python: Path = PYTHON) -> dict[str, str]:
    """Adds to the environment of a machine. `flops`: the speed of its matrix products; 0: that of the CPU."""
    return {
        **machine,
        "LD_LIBRARY_PATH": f"{machine['LD_LIBRARY_PATH']}:{libraries(python)}",
        "PYTHONPATH": ":".join(filter(None, [str(_OPERATORS.with_name("site")), machine.get("PYTHONPATH")])),
        "FAKE_OPERATORS": str(libraries(python) / "operators.so"),
        "FAKE_FLOPS": str(flops),
        "TORCHDYNAMO_DISABLE": "1",  # Triton's kernels do not run here
        "USE_HUB_KERNELS": "0",  # nor those that transformers would download
    }
