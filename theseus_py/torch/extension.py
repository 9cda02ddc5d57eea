"""Compiles the c10d::Backend against the installed torch, and finds it again.

torch's C++ interface changes with every release, so the adapter (csrc/bindings/c10d) ships as source. setup.py runs
this file to compile it into the package where torch is already installed; otherwise the first process group compiles it
into the user's cache. The file therefore imports the standard library alone, and not torch either.
"""

from __future__ import annotations

import fcntl
import hashlib
import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

_MODULE = "theseus_c10d"
_RECORDER = "_ZN4c10d14FlightRecorderIN3c105EventEE"
_GROUP_NAME = "RKSt5tupleIJNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEEESA_EE"
# See csrc/bindings/c10d/flight_recorder.h. A mangled name holds the signature, so a changed function is not found.
_RECORDER_ANCHOR = "_ZN4c10d13dump_fr_traceB5cxx11Ebbb"
_RECORDER_SYMBOLS = {
    "GET": f"{_RECORDER}3getEv",
    "RANKS": f"{_RECORDER}15record_pg_ranksE{_GROUP_NAME}St6vectorImSaImEE",
    "RETIRE": f"{_RECORDER}9retire_idESt8optionalImES5_b",
}


class Unavailable(Exception):
    """The compiled backend is unavailable. The message gives the reason and the remedy."""


@dataclass(frozen=True)
class Extension:
    """The adapter's sources, and the torch that they are for."""

    sources: Path
    torch: Path

    @classmethod
    def installed(cls, package: Path) -> Extension:
        """Returns the extension for this interpreter's torch. `package` is the folder of theseus_py."""
        spec = importlib.util.find_spec("torch")
        if spec is None or spec.origin is None:
            raise Unavailable("torch is not installed")
        return cls(package / "lib" / "c10d", Path(spec.origin).parent)

    @property
    def file_name(self) -> str:
        """Differs for every Python, every build of torch and every version of the sources."""
        digest = hashlib.sha256(Path(__file__).read_bytes())
        try:
            digest.update((self.torch / "version.py").read_bytes())
            with self._libtorch.open("rb") as library:
                digest.update(library.read(4096))  # the ELF header, the layout and the build id
        except OSError as error:
            raise Unavailable(f"this torch has no C++ library to build against: {error}") from error
        for source in sorted([*self.sources.rglob("*.h"), *self.sources.rglob("*.cc")]):
            digest.update(source.read_bytes())
        return f"{_MODULE}-{digest.hexdigest()[:20]}{sysconfig.get_config_var('EXT_SUFFIX')}"

    @property
    def _libtorch(self) -> Path:
        return self.torch / "lib" / "libtorch_cpu.so"

    def find_or_build(self, cache: Path, announce: Callable[[str], None], *, retry: bool = False) -> Path:
        """Return the compiled module: the package's, the cache's, or a new one. Safe to call concurrently.

        A failed compilation is cached, so that later jobs start at once; `retry` ignores that.
        """
        name = self.file_name
        if (self.sources / name).exists():
            return self.sources / name
        target, log = cache / name, cache / f"{name}.log"
        if target.exists():
            _check_private(cache)
            return target
        command = self.command()
        try:
            cache.mkdir(mode=0o700, parents=True, exist_ok=True)
            _check_private(cache)
            with (cache / f"{name}.lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                if target.exists():
                    return target
                if retry or not log.exists() or not log.read_text(errors="replace").startswith(shlex.join(command)):
                    announce(
                        f"compiling the torch backend for this torch, once, into {cache}; that takes half a minute"
                    )
                    self.compile(target, log)
        except OSError as error:
            raise Unavailable(f"cannot compile into {cache}: {error.strerror}; set XDG_CACHE_HOME") from error
        if not target.exists():
            raise Unavailable(f"it does not compile, see {log}; `python -m theseus_py.torch` tries again")
        return target

    def command(self) -> list[str]:
        """The compiler and its options, without files."""
        compiler = shlex.split(os.environ.get("CXX", "")) or [next(filter(shutil.which, ("g++", "clang++")), "c++")]
        if shutil.which(compiler[0]) is None:
            raise Unavailable(f"there is no C++ compiler ({compiler[0]}); install g++, or set CXX")
        python = Path(sysconfig.get_path("include"))
        if not (python / "Python.h").exists():
            raise Unavailable("Python's headers are missing; install python3-dev")
        return [*compiler, *self.options(python)]

    def options(self, python_headers: Path) -> list[str]:
        """The options that a tool needs to parse the sources."""
        folders = self.torch / "include", self.torch / "include/torch/csrc/api/include", python_headers
        headers = ["-I", str(self.sources), *(f"-isystem{folder}" for folder in folders)]
        return ["-std=c++20", "-O2", "-DNDEBUG", "-DUSE_DISTRIBUTED", "-fPIC", "-fvisibility=hidden", *headers]

    def compile(self, target: Path, log: Path) -> None:
        """Create `target` atomically, or write `log` if compilation fails."""
        partial = target.with_name(f"{target.name}.{os.urandom(4).hex()}.partial")
        files = [str(self.sources / "bindings" / "c10d" / "module.cc"), "-shared", "-o", str(partial)]
        # No run path: torch has loaded its libraries before this module is imported.
        libraries = ["-L", str(self._libtorch.parent), "-ltorch_cpu", "-lc10"]
        command = [*self.command(), *self.recorder_definitions(), *files, *libraries]
        environment = {name: value for name, value in os.environ.items() if name != "LD_PRELOAD"}
        try:
            done = subprocess.run(command, capture_output=True, env=environment, check=False)
            if done.returncode == 0:
                partial.replace(target)
                log.unlink(missing_ok=True)
            else:
                log.write_bytes(shlex.join(command).encode() + b"\n" + done.stdout + done.stderr)
        finally:
            partial.unlink(missing_ok=True)

    def recorder_definitions(self) -> list[str]:
        """Defines the offsets of the flight recorder's functions; empty if the symbol table lacks them."""
        if shutil.which("nm") is None:
            return []
        listing = subprocess.run(["nm", "-p", "--defined-only", self._libtorch], capture_output=True, check=False)
        addresses: dict[str, int] = {}
        for symbol in (_RECORDER_ANCHOR, *_RECORDER_SYMBOLS.values()):
            end = listing.stdout.find(f" {symbol}\n".encode())
            if end < 0:
                return []
            addresses[symbol] = int(listing.stdout[listing.stdout.rfind(b"\n", 0, end) + 1 : end].split()[0], 16)
        anchor = addresses[_RECORDER_ANCHOR]
        return [f"-DTHESEUS_RECORDER_{name}={addresses[symbol] - anchor}" for name, symbol in _RECORDER_SYMBOLS.items()]


def _check_private(cache: Path) -> None:
    """Rejects a cache that other users can write to, because code is loaded from it."""
    status = cache.stat()
    if status.st_uid not in (0, os.geteuid()) or status.st_mode & 0o022:
        raise Unavailable(f"other users can write to {cache}; run `chmod go-w` on it, or set XDG_CACHE_HOME")


def cache_folder() -> Path:
    """The folder for the backend that is compiled on first use."""
    root = os.environ.get("XDG_CACHE_HOME", "")
    return Path(root if os.path.isabs(root) else os.path.expanduser("~/.cache")) / "theseus" / "torch"


def load(path: Path) -> ModuleType:
    """Import the compiled module; torch.distributed must be imported."""
    spec = importlib.util.spec_from_file_location(_MODULE, path)
    assert spec is not None and spec.loader is not None
    try:
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    except ImportError as error:
        raise Unavailable(f"{path} does not load ({error}); delete it to have it compiled again") from error
    return module


def _build_into_package(package: Path) -> None:
    """Compiles during installation. A failure is not an error, because the first use tries again."""
    try:
        extension = Extension.installed(package)
        target, log = extension.sources / extension.file_name, extension.sources / "compile.log"
        for other in extension.sources.glob(f"{_MODULE}-*"):
            if other != target:
                other.unlink()
        if not target.exists():
            extension.compile(target, log)
        if not target.exists():
            failure = log.read_text(errors="replace")
            log.unlink()
            raise Unavailable(failure)
    except Unavailable as reason:
        print(f"the torch backend is not compiled now: {reason}", file=sys.stderr)


if __name__ == "__main__":
    _build_into_package(Path(sys.argv[1]))
