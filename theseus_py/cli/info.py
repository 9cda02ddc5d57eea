"""`theseus info`: what is installed and what this machine offers."""

from __future__ import annotations

import contextlib
import ctypes
import importlib.metadata
import importlib.util
import os
import platform
import resource
from collections import Counter
from pathlib import Path
from types import ModuleType
from typing import Annotated

import typer
from rich.table import Table

from theseus_py.check import CheckError, survey
from theseus_py.cli.check import names_of
from theseus_py.cli.console import Failure, core, out
from theseus_py.cli.run import find_library
from theseus_py.settings import setting

# Libraries that a user may compare with, or use beside ours: module, distribution.
_PEERS = (
    ("torch", "torch"),
    ("numpy", "numpy"),
    ("cupy", "cupy"),
    ("mpi4py", "mpi4py"),
    ("oneccl_bindings_for_pytorch", "oneccl-bind-pt"),
)


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("info")(info)


def info(
    compile_flags: Annotated[
        bool,
        typer.Option(
            "--compile-flags", help="Print only the compiler flags for a C program that uses nccl.h or theseus.h."
        ),
    ] = False,
) -> None:
    """Show versions, libraries, this machine's identity, network rails and limits."""
    if compile_flags:
        library = find_library().parent
        include = library.parent / "include"
        # -Xlinker, since nvcc does not know -Wl.
        print(f"-I{include} -L{library} -Xlinker -rpath -Xlinker {library} -lnccl -l:libtheseus.so.0")
        return
    native = core()
    table = Table(box=None, show_header=False, pad_edge=False, padding=(0, 2, 0, 0))
    table.add_column(style="bold")
    table.add_column(overflow="fold")
    for section in (_versions(native), _machine(native), _limits(), _peers()):
        for name, value in section:
            table.add_row(name, value)
        table.add_row("", "")
    out.print(table)


def _versions(native: ModuleType) -> list[tuple[str, str]]:
    import theseus_py

    dispositions = Counter(disposition for _, disposition, _ in native.api_functions())
    coverage = ", ".join(f"{count} {name}" for name, count in dispositions.most_common())
    try:
        nccl = str(find_library())
    except Failure as failure:
        nccl = str(failure)
    return [
        ("theseus", f"{theseus_py.__version__}, Python {platform.python_version()}"),
        ("runtime", native.runtime_path()),
        ("libnccl.so.2", nccl),
        ("NCCL functions", f"{sum(dispositions.values())}: {coverage}"),
    ]


def _machine(native: ModuleType) -> list[tuple[str, str]]:
    rows = [
        ("device", _device()),
        ("host", f"{native.host_name()}, identity {native.host_identity()}"),
        ("cores", _cores()),
    ]
    try:
        rails = native.local_rails()
    except Exception as error:
        return [*rows, ("network rails", f"none: {error}")]
    return [*rows, *((f"rail {number}", f"{name} {', '.join(found)}") for number, (name, found) in enumerate(rails))]


def _cores() -> str:
    try:
        return f"{len(os.sched_getaffinity(0))} of {os.cpu_count()}"
    except OSError:
        return f"at most {os.cpu_count()}"


def _device() -> str:
    wanted = setting("THESEUS_DEVICE")
    if wanted in ("cuda", "cuda-emu"):
        return f"GPUs, {'emulated' if wanted == 'cuda-emu' else 'real'} (THESEUS_DEVICE={wanted})"
    if wanted != "auto":
        return f"host memory, THESEUS_DEVICE={wanted}"
    try:
        machine = survey()
    except CheckError as error:
        return f"host memory; {error}"
    return "host memory" if machine is None else f"host memory and {names_of(machine)}. {machine.choice}"


def _limits() -> list[tuple[str, str]]:
    free = "not there"
    with contextlib.suppress(OSError):
        shared = os.statvfs("/dev/shm")
        free = f"{shared.f_bavail * shared.f_frsize / 2**20:,.0f} MB free"
    return [
        ("/dev/shm", free),
        ("open files", _limit(resource.RLIMIT_NOFILE)),
        ("locked memory", _limit(resource.RLIMIT_MEMLOCK)),
        ("reading peers' memory", _cross_memory()),
    ]


def _limit(kind: int) -> str:
    def text(value: int) -> str:
        return "unlimited" if value == resource.RLIM_INFINITY else f"{value:,}"

    soft, hard = resource.getrlimit(kind)
    return f"{text(soft)} (hard limit {text(hard)})"


def _cross_memory() -> str:
    nothing = ctypes.c_ulong(0)
    if ctypes.CDLL(None).process_vm_readv(os.getpid(), None, nothing, None, nothing, nothing) != 0:
        return "process_vm_readv is refused: copies through shared memory instead"
    scope = "0"
    with contextlib.suppress(OSError):
        scope = Path("/proc/sys/kernel/yama/ptrace_scope").read_text().strip()
    return (
        "allowed"
        if scope == "0"
        else f"restricted by kernel.yama.ptrace_scope={scope}: copies through shared memory instead"
    )


def _peers() -> list[tuple[str, str]]:
    rows = []
    for module, distribution in _PEERS:
        if importlib.util.find_spec(module) is None:
            rows.append((module, "not installed"))
            continue
        try:
            rows.append((module, importlib.metadata.version(distribution)))
        except importlib.metadata.PackageNotFoundError:
            rows.append((module, "installed"))
    return rows
