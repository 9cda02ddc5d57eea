"""Compiles the c10d::Backend against a torch, and finds it again.

torch's C++ interface changes with every release, so the adapter (csrc/bindings/c10d) ships as source, and in wheels
also compiled for some releases. The builds run this file as `extension.py PACKAGE [TORCH ...]`, with the folders of
those packages; for any other torch the first process group compiles it into a cache. The file therefore imports the
standard library alone, and not torch either. Only the lock of a cache comes from theseus_common.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import mmap
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

_MODULE = "theseus_c10d"
_OPTIONS = "-std=c++20 -O2 -DNDEBUG -DUSE_DISTRIBUTED -fPIC -fvisibility=hidden"
# For the compiler, and for another process that runs it. It takes a minute, but many on a busy machine.
_COMPILE_SECONDS = 1800.0


class Unavailable(Exception):
    """The compiled backend is unavailable. The message gives the reason and the remedy."""


class _UnusableCache(Unavailable):
    """Another folder may do."""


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
    def prefix(self) -> str:
        """What the names of all modules that are compiled from these sources begin with."""
        files = sorted([*self.sources.rglob("*.h"), *self.sources.rglob("*.cc")])
        return f"{_MODULE}-{_digest([_OPTIONS.encode(), *(file.read_bytes() for file in files)])}-"

    @property
    def file_name(self) -> str:
        """Differs for every Python, every version of the sources and every torch.

        The builds of one release for different accelerators share a name. Any other build has its own.
        """
        try:
            text = (self.torch / "version.py").read_text()
            identity = [self._string_abi().encode()]
            release = re.search(r"^__version__ = '([\d.]+)(?:\+\w+)?'$", text, re.MULTILINE)
            commit = re.search(r"^git_version = '([0-9a-f]{40})'$", text, re.MULTILINE)
            if release and commit:
                identity.append(commit[1].encode())
            else:
                with (self.torch / "lib" / "libtorch_cpu.so").open("rb") as library:
                    identity += [text.encode(), library.read(4096)]  # the ELF header, the layout and the build id
        except (OSError, ValueError) as error:
            raise Unavailable(f"this torch has no C++ library to build against: {error}") from error
        version = release[1] if release else "other"
        return f"{self.prefix}{version}-{_digest(identity)}{sysconfig.get_config_var('EXT_SUFFIX')}"

    def load(self, caches: Sequence[Path], announce: Callable[[str], None], *, retry: bool = False) -> ModuleType:
        """Import the package's module, else one from the caches, else a new one. torch.distributed must be imported."""
        packaged, before = self.sources / self.file_name, ""
        if os.path.exists(packaged):
            try:
                return _import(packaged)
            except ImportError as error:
                # A distributor's build of the same release may use another pybind11.
                before = f"{packaged} does not load into this build of torch ({error}), and "
        try:
            path = self.find_or_build(caches, announce, retry=retry)
            return _import(path)
        except Unavailable as reason:
            raise Unavailable(f"{before}{reason}") from reason
        except ImportError as error:
            advice = "delete it, and set CXX to the kind of compiler that built torch"
            raise Unavailable(f"{before}{path} does not load ({error}); {advice}") from error

    def find_or_build(self, caches: Sequence[Path], announce: Callable[[str], None], *, retry: bool = False) -> Path:
        """Return the module in the first of `caches` that is usable, compiling it if none has it.

        Safe to call concurrently. A failed compilation is cached, so that later jobs start at once. `retry` ignores it,
        and may compile into any of `caches`; else only the first is compiled into.
        """
        name = self.file_name
        found = [each / name for each in caches if os.access(each / name, os.R_OK) and _is_private(each)]
        if loadable := [file for file in found if not _is_noexec(file)]:
            return loadable[0]
        if not found:
            self.command()  # without a compiler, no cache helps
        reasons: list[str] = []
        # A temporary folder rarely outlives its container, so no job waits for a compilation into that.
        for cache in caches if found or retry else [each for each in caches[:1] if each != _temporary_cache()]:
            try:
                because = f", because {reasons[0]}" if reasons else ""
                return self._build_in(cache, found, lambda text, why=because: announce(text + why), retry)  # type: ignore[misc]
            except _UnusableCache as reason:
                reasons.append(str(reason))
        cause = ", and ".join(reasons) or "this user has no home folder"
        raise Unavailable(f"{cause}; set XDG_CACHE_HOME to a folder of your own without noexec")

    def _build_in(self, cache: Path, copies: Sequence[Path], announce: Callable[[str], None], retry: bool) -> Path:
        from theseus_common.locks import lock_within

        target = cache / self.file_name
        log = target.with_name(f"{target.name}.log")
        try:
            # Others may read it: an image is often built by root and run by another user.
            cache.mkdir(mode=0o755, parents=True, exist_ok=True)
            if not _is_private(cache):
                raise _UnusableCache(f"other users can write to {cache}")
            if _is_noexec(cache):
                raise _UnusableCache(f"{cache} is mounted noexec")
            with target.with_name(f"{target.name}.lock").open("w") as lock:
                if not lock_within(lock, _COMPILE_SECONDS):
                    raise Unavailable(
                        f"another process still holds {lock.name} after {_COMPILE_SECONDS / 60:g} minutes; "
                        "end it, and run `python -m theseus_py.torch`"
                    )
                if os.access(target, os.R_OK):
                    return target
                if copies:
                    announce(f"the torch backend is loaded from a copy in {cache}")
                    _publish(target, lambda partial: bool(shutil.copyfile(copies[0], partial)))
                elif retry or not _has_failed(log, self.command()):
                    announce(f"compiling the torch backend for this torch, once and in about a minute, into {cache}")
                    self.compile(target, log)
        except OSError as error:
            raise _UnusableCache(f"{cache} cannot be written ({error.strerror})") from error
        if not target.exists():
            raise Unavailable(f"it does not compile, see {log}; `python -m theseus_py.torch` tries again")
        return target

    def command(self) -> list[str]:
        """The compiler and its options, without files."""
        compiler = shlex.split(os.environ.get("CXX", "")) or [next(filter(shutil.which, ("g++", "clang++")), "c++")]
        if shutil.which(compiler[0]) is None:
            raise Unavailable(f"there is no C++ compiler ({compiler[0]}); install g++, or set CXX")
        python = Path(sysconfig.get_path("include"))
        if not os.path.exists(python / "Python.h"):
            raise Unavailable("Python's headers are missing; install python3-dev")
        # Ours come last, so that an environment's -std does not replace them.
        return [*compiler, *shlex.split(os.environ.get("CXXFLAGS", "")), *self.options(python)]

    def options(self, python_headers: Path) -> list[str]:
        """The options that a tool needs to parse the sources."""
        folders = self.torch / "include", self.torch / "include/torch/csrc/api/include", python_headers
        headers = ["-I", str(self.sources), *(f"-isystem{folder}" for folder in folders)]
        return [*_OPTIONS.split(), self._string_abi(), *self._pybind11_abi(), *headers]

    def _string_abi(self) -> str:
        tagged = _search(self.torch / "lib" / "libc10.so", rb"_ZN3c10\w+B5cxx11")
        return f"-D_GLIBCXX_USE_CXX11_ABI={1 if tagged else 0}"

    def _pybind11_abi(self) -> list[str]:
        """pybind11 2 shares its types only between modules of one compiler version, unless it is told otherwise."""
        library = self.torch / "lib" / "libtorch_python.so"
        tags = library.exists() and _search(library, rb"__pybind11_internals_v\d+(_[a-z]+)(_[a-z]+)(_cxxabi\d+)__")
        names = "COMPILER_TYPE", "STDLIB", "BUILD_ABI"
        return [f'-DPYBIND11_{name}="{tag}"' for name, tag in zip(names, tags[1:], strict=True)] if tags else []

    def compile(self, target: Path, log: Path) -> None:
        """Create `target` atomically, or write `log` if compilation fails. Raises Unavailable if it does not end."""
        source = str(self.sources / "bindings" / "c10d" / "module.cc")
        # No run path: torch has loaded its libraries before this module is imported.
        libraries = ["-L", str(self.torch / "lib"), "-ltorch_cpu", "-lc10", "-ldl"]
        libraries += shlex.split(os.environ.get("LDFLAGS", ""))
        environment = {name: value for name, value in os.environ.items() if name != "LD_PRELOAD"}

        def run(partial: Path) -> bool:
            # The flight recorder depends on torch's internals far more than the rest does.
            for extra in ([], ["-DTHESEUS_WITHOUT_RECORDER"]):
                command = [*self.command(), *extra, source, "-shared", "-o", str(partial), *libraries]
                done = subprocess.run(
                    command, capture_output=True, env=environment, check=False, timeout=_COMPILE_SECONDS
                )
                if done.returncode == 0:
                    log.unlink(missing_ok=True)
                    return True
                log.write_bytes(shlex.join(command).encode() + b"\n" + done.stdout + done.stderr)
                if b"flight_recorder.h" not in done.stderr:
                    break
            return False

        try:
            _publish(target, run)
        except subprocess.TimeoutExpired as error:
            log.unlink(missing_ok=True)  # the first attempt's log would keep later jobs from trying
            raise Unavailable(
                f"the compiler ({error.cmd[0]}) was not done after {_COMPILE_SECONDS / 60:g} minutes; "
                "run `python -m theseus_py.torch` when the machine is less busy"
            ) from None

    def build_into_package(self, caches: Sequence[Path] = ()) -> Path:
        """Compile beside the sources, for all users, and delete what was compiled from other sources.

        With `caches`, the module is compiled into one of these, unless it is there already, and then copied.
        """
        target, log = self.sources / self.file_name, self.sources / "compile.log"
        prefix = self.prefix
        for other in self.sources.glob(f"{_MODULE}-*"):
            if not other.name.startswith(prefix):
                other.unlink()
        if caches and not target.exists():
            with contextlib.suppress(Unavailable):  # compiling in place needs no cache, and gives the whole error
                cached = self.find_or_build(caches, print)
                _publish(target, lambda partial: bool(shutil.copyfile(cached, partial)))
        if not target.exists():
            self.compile(target, log)
        if not target.exists():
            failure = log.read_text(errors="replace")
            log.unlink()
            raise Unavailable(failure)
        return target


def _digest(parts: Iterable[bytes]) -> str:
    return hashlib.sha256(b"\0".join(parts)).hexdigest()[:10]


def _search(file: Path, pattern: bytes) -> list[str]:
    """Return the first match in a file, and its groups; nothing if there is none."""
    with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as contents:
        found = re.search(pattern, contents)
        return [each.decode() for each in (found[0], *found.groups())] if found else []


def _has_failed(log: Path, command: Sequence[str]) -> bool:
    return log.exists() and log.read_text(errors="replace").startswith(shlex.join(command))


def _publish(target: Path, write: Callable[[Path], bool]) -> None:
    """Have `write` fill a file, which becomes `target` if it succeeds."""
    partial = target.with_name(f"{target.name}.{os.urandom(4).hex()}.partial")
    try:
        if write(partial):
            partial.chmod(0o755)
            partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


def _is_private(cache: Path) -> bool:
    """Whether only this user and root can write to a cache, which code is loaded from."""
    return all(each.st_uid in (0, os.geteuid()) for each in (cache.lstat(), cache.stat())) and not (
        cache.stat().st_mode & 0o022
    )


def _is_noexec(path: Path) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_NOEXEC)


def _temporary_cache() -> Path:
    try:
        temporary = tempfile.gettempdir()
    except FileNotFoundError:  # none is writable
        temporary = "/tmp"
    return Path(temporary, f"theseus-torch-{os.geteuid()}")


def cache_folders() -> list[Path]:
    """The folders for a backend that is compiled on first use: the user's cache, then a temporary folder."""
    root = os.environ.get("XDG_CACHE_HOME", "")
    root = root if os.path.isabs(root) else os.path.expanduser("~/.cache")
    folders = [Path(root, "theseus", "torch")] if os.path.isabs(root) else []
    return [*folders, _temporary_cache()]


def _import(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(_MODULE, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _main(package: Path, *torches: Path) -> None:
    """Without `torches` a failure is no error, because the first use tries again."""
    # Checkouts share their modules. A wheel, or a build with other options, must hold what its own compiler made.
    is_usual = not any(map(os.environ.get, ("CXX", "CXXFLAGS", "LDFLAGS")))
    caches = cache_folders() if is_usual and (package.parent / "setup.py").exists() else []
    try:
        for each in [Extension(package / "lib" / "c10d", torch) for torch in torches] or [Extension.installed(package)]:
            each.build_into_package(caches)
    except Unavailable as reason:
        print(f"the torch backend is not compiled now: {reason}", file=sys.stderr)
        sys.exit(1 if torches else 0)


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # theseus_common is not installed yet
    _main(*map(Path, sys.argv[1:]))
