"""A program that was built for NCCL comes to Theseus by an import, and is told where its buffers cannot be used."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from abi.binding import VERSION
from abi.test_fallback import compile_driver, copy_fake

pytestmark = pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler: install gcc")

OTHER = 23007
USER = "int ncclGetVersion(int*); int version(void) { int v; ncclGetVersion(&v); return v; }"
LOAD = "user = ctypes.CDLL('./user.so')"


def python(folder: Path, program: str, *arguments: str, **settings: str) -> str:
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, cwd=folder, env=os.environ | settings, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize(
    ("device", "steps", "version"),
    [
        ("cuda", f"import theseus_py; {LOAD}; assert theseus_py.replace_nccl()", VERSION),
        ("cuda", f"{LOAD}; import theseus_py; assert not theseus_py.replace_nccl()", OTHER),
        ("auto", f"import theseus_py; {LOAD}", OTHER),
        ("auto", f"import theseus_py; assert theseus_py.replace_nccl(); {LOAD}", VERSION),
    ],
    ids=["first", "too late", "no GPUs", "by hand"],
)
def test_import_takes_the_place_of_nccl(tmp_path: Path, device: str, steps: str, version: int) -> None:
    """Also for a library that names its own NCCL by RPATH, as PyTorch does."""
    other = copy_fake(tmp_path / "other", OTHER)
    (tmp_path / "user.c").write_text(USER)
    link = [str(other), f"-Wl,--disable-new-dtags,-rpath,{other.parent}"]
    subprocess.run(["cc", "-shared", "-fPIC", "user.c", *link, "-o", "user.so"], cwd=tmp_path, check=True)
    program = f"import ctypes; {steps}; print(user.version())"
    assert python(tmp_path, program, THESEUS_DEVICE=device) == str(version)


@pytest.mark.parametrize(("steps", "warnings"), [("{load}; import theseus_py", 1), ("import theseus_py; {load}", 0)])
def test_an_import_that_comes_too_late_warns(tmp_path: Path, steps: str, warnings: int) -> None:
    load = f"ctypes.CDLL({str(copy_fake(tmp_path / 'other', OTHER))!r})"
    program = f"import ctypes, sys; sys.stderr = sys.stdout; {steps.format(load=load)}"
    printed = python(tmp_path, program, THESEUS_DEVICE="cuda")
    assert printed.count("Import theseus_py first") == warnings


BOTH_HEADERS = """
#include <nccl.h>
#include <theseus.h>
int main(void) { int version; return ncclGetVersion(&version) != ncclSuccess || theseusGetLastError() == NULL; }
"""


def test_the_compile_flags_link_both_headers(tmp_path: Path) -> None:
    flags = python(tmp_path, "from theseus_py.cli.info import info; info(compile_flags=True)").split()
    (tmp_path / "both.c").write_text(BOTH_HEADERS)
    subprocess.run(["cc", "both.c", *flags, "-o", "both"], cwd=tmp_path, check=True)
    subprocess.run(["./both"], cwd=tmp_path, check=True)


REFUSALS = """
import ctypes, sys
from pathlib import Path
from abi.binding import SUM, Nccl, size
cuda, nccl = ctypes.CDLL(sys.argv[1]), Nccl(Path(sys.argv[2]))
gpu, pinned = ctypes.c_void_p(), ctypes.c_void_p()
assert cuda.cuMemAlloc_v2(ctypes.byref(gpu), size(8)) == cuda.cuMemHostAlloc(ctypes.byref(pinned), size(8), 0) == 0
comm, BYTES, INVALID = nccl.join(nccl.unique_id(), 1, 0), 1, 4
for buffers, name in (((gpu, pinned), "sendbuff"), ((pinned, gpu), "recvbuff")):
    nccl.refused(nccl.ncclAllReduce(*buffers, size(8), BYTES, SUM, comm, None), INVALID, name, "THESEUS_DEVICE=cuda")
nccl.refused(nccl.ncclSend(gpu, size(8), BYTES, 0, comm, None), INVALID, "sendbuff", "THESEUS_DEVICE=cuda")
nccl.check(nccl.ncclAllReduce(pinned, pinned, size(8), BYTES, SUM, comm, None))
"""


def test_memory_of_a_gpu_is_refused_on_the_host(folder: Path, tmp_path: Path) -> None:
    """Who preloads the library under a GPU job with THESEUS_DEVICE=host gets a sentence, not a segmentation fault."""
    driver = compile_driver(tmp_path) / "libcuda.so.1"
    python(Path(__file__).parents[1], REFUSALS, str(driver), str(folder.resolve()), THESEUS_DEVICE="host")
