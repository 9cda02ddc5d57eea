"""A C++20 compiler whose output runs on the oldest systems of manylinux_2_28.

Those have glibc 2.28 and the libstdc++ of GCC 7. Our libraries must share the process's libstdc++ with each other and
with torch, as objects and exceptions pass between them. So they link against GCC 7's, and take only the functions that
it lacks from the compiler's static library, as Red Hat's toolsets do.
"""

from __future__ import annotations

import platform
import re
import sys
from dataclasses import dataclass
from pathlib import Path

from wheels.environments import ROOT, WORK, conda_environment, run

PLATFORM = "manylinux_2_28_x86_64"
_TARGET = "x86_64-conda-linux-gnu"


@dataclass(frozen=True)
class Toolchain:
    """The folders of the compiler, and of what it builds against."""

    compiler: Path
    oldest: Path  # GCC 7's libstdc++, and the headers of verbs
    linking: Path  # the libstdc++.so that the linker finds first

    @classmethod
    def install(cls) -> Toolchain:
        """Installs what is missing."""
        if platform.machine() != "x86_64":
            sys.exit("`make wheel` is for x86-64; on this machine, use `pip wheel .`")
        tools = cls(
            conda_environment(WORK / "compiler", "gxx_impl_linux-64=12.4", "sysroot_linux-64=2.28"),
            conda_environment(WORK / "oldest", "--no-deps", "libstdcxx-ng=7", "rdma-core=57"),
            WORK / "linking",
        )
        tools.linking.mkdir(exist_ok=True)
        (tools.linking / "libstdc++.so").write_text(f'INPUT("{tools.libstdcxx}" -l:libstdc++.a)\n')
        # conda-forge's compiler would add its own folder to every run path.
        specs = Path(run(tools.program("g++"), "-print-file-name=specs").strip())
        text = re.sub(r"%\{!static:-rpath [^}]*\}", "", specs.read_text())
        specs.unlink()  # it may be a link into micromamba's cache
        specs.write_text(text)
        return tools

    def program(self, name: str) -> Path:
        """The path of g++, nm, readelf and the like."""
        return self.compiler / "bin" / f"{_TARGET}-{name}"

    @property
    def libstdcxx(self) -> Path:
        """The oldest libstdc++ that the wheels run on."""
        return self.oldest / "lib" / "libstdc++.so.6"

    @property
    def oldest_loader(self) -> list[str]:
        """The words before a program that run it on the oldest glibc and libstdc++."""
        glibc, libgcc = self.compiler / _TARGET / "sysroot" / "lib64", self.compiler / _TARGET / "lib"
        # Preloaded, since conda-forge's Python prefers the libraries of its own environment.
        preload = ["/usr/bin/env", f"LD_PRELOAD={self.libstdcxx}"]
        return [*preload, str(glibc / "ld-linux-x86-64.so.2"), "--library-path", f"{glibc}:{libgcc}"]

    @property
    def compile_flags(self) -> list[str]:
        # Python.h sets the same size of offsets. It selects fcntl64 of glibc 2.28, so the symbols agree with the tag.
        return ["-D_FILE_OFFSET_BITS=64", f"-ffile-prefix-map={ROOT}/="]

    @property
    def link_flags(self) -> list[str]:
        # Exported, our part of libstdc++ could replace the process's own functions.
        return [f"-L{self.linking}", "-Wl,--exclude-libs,libstdc++.a", "-Wl,--strip-debug"]
