"""A job of two ranks that uses every native library of an installed wheel.

Usage: two_ranks.py [WORD ...], where the words go before each rank's Python.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import platform
import subprocess
import sys
from pathlib import Path

import numpy as np

import theseus_py
from theseus_py.errors import InvalidArgument
from theseus_py.spawn import free_port

RANKS = 2


def load_libraries() -> None:
    """The loader binds every symbol at once, so this fails if the system lacks one."""
    for package in ("resccl", "hermod", "flowsim"):
        importlib.import_module(f"{package}._core")
    packages = Path(theseus_py.__file__).parents[1]
    for library in (*packages.glob("theseus_py/lib/*.so*"), *packages.glob("leveller/lib/*.so")):
        ctypes.CDLL(str(library), os.RTLD_NOW)


def run_rank() -> None:
    """Reduces an array, and has an error cross the libraries."""
    load_libraries()
    with theseus_py.Communicator.from_env() as communicator:
        data = np.arange(1 << 20, dtype=np.float32) + communicator.rank
        communicator.all_reduce(data)
        assert np.array_equal(data, 2 * np.arange(1 << 20) + 1), "wrong sums"
        try:
            communicator.broadcast(data, root=RANKS)
        except InvalidArgument:
            pass
        else:
            sys.exit("a root that is no rank was accepted")
        if communicator.rank == 0:
            mapped = {Path(line.split()[-1]).name for line in Path("/proc/self/maps").read_text().splitlines()}
            libstdcxx = ", ".join(sorted(name for name in mapped if name.startswith("libstdc++")))
            glibc = os.confstr("CS_GNU_LIBC_VERSION")
            print(f"{RANKS} ranks agree on Python {platform.python_version()}, {glibc}, {libstdcxx}")


def launch(prefix: list[str]) -> int:
    """Starts the ranks as torchrun would, and returns 0 if all succeed."""
    job = {**os.environ, "WORLD_SIZE": str(RANKS), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    command = [*prefix, sys.executable, __file__]
    ranks = [subprocess.Popen(command, env={**job, "RANK": str(rank)}) for rank in range(RANKS)]
    try:
        return int(any(rank.wait(timeout=300) != 0 for rank in ranks))
    finally:
        for rank in ranks:
            rank.kill()


if __name__ == "__main__":
    if "RANK" in os.environ:
        run_rank()
    else:
        sys.exit(launch(sys.argv[1:]))
