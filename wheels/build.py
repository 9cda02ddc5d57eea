"""Builds manylinux wheels into dist/. Everything else stays in build/wheel/, so a second build is incremental."""

from __future__ import annotations

import argparse
import shlex
import shutil
import tempfile
from pathlib import Path

from wheels import torches
from wheels.environments import DIST, ROOT, TOOLS, WORK, conda_python, pip_install, python_versions, run, wheels_of
from wheels.toolchain import PLATFORM, Toolchain

ADAPTERS = Path("theseus_py/lib/c10d")
STAND_INS = "stand-ins"


def build_plain(tools: Toolchain, python: Path, folder: Path) -> Path:
    """Builds the wheel without adapters, and returns the folder that it is unpacked in."""
    pip_install(python, "--constraint", ROOT / "constraints.txt", "setuptools", "pybind11")
    settings = {
        "CMAKE_CXX_COMPILER": str(tools.program("g++")),
        "CMAKE_CXX_FLAGS": shlex.join(tools.compile_flags),
        "CMAKE_SHARED_LINKER_FLAGS": shlex.join(tools.link_flags),
        "CMAKE_MODULE_LINKER_FLAGS": shlex.join(tools.link_flags),
        "THESEUS_VERBS_INCLUDE": str(tools.oldest / "include"),
        "THESEUS_TESTS": "OFF",
    }
    environment = {
        # One folder for all Pythons, so that only the extensions are compiled for each.
        "THESEUS_BUILD_DIR": str(WORK / "cmake"),
        "THESEUS_CMAKE_ARGS": shlex.join(f"-D{name}={value}" for name, value in settings.items()),
    }
    options = ["--no-deps", "--no-build-isolation", "--no-index", "--wheel-dir", str(folder)]
    run(python, "-m", "pip", "wheel", *options, ROOT, environment=environment)
    (wheel,) = folder.glob("*.whl")
    run(TOOLS / "wheel", "tags", "--remove", "--platform-tag", PLATFORM, wheel)
    run(TOOLS / "wheel", "unpack", "--dest", folder / "unpacked", *folder.glob("*.whl"))
    (unpacked,) = (folder / "unpacked").iterdir()
    return unpacked


def add_adapters(tools: Toolchain, python: Path, version: str, unpacked: Path) -> None:
    """Compiles an adapter for each release of torch that supports this Python."""
    releases = torches.releases_for(version)
    folders = [torches.package_folder(release, version) for release in releases]
    if not folders:
        return
    # The name of an adapter holds its release and a digest of its sources; extension.py keeps those that are current.
    kept = WORK / "adapters" / version
    kept.mkdir(parents=True, exist_ok=True)
    for release in releases:
        for adapter in kept.glob(f"*-{release}-*"):
            shutil.copy2(adapter, unpacked / ADAPTERS)
    environment = {
        "CXX": shlex.quote(str(tools.program("g++"))),
        "CXXFLAGS": shlex.join(tools.compile_flags),
        "LDFLAGS": shlex.join([*tools.link_flags, f"-Wl,-rpath,$ORIGIN/{STAND_INS}"]),
    }
    package = unpacked / "theseus_py"
    run(python, "-I", package / "torch" / "extension.py", package, *folders, environment=environment)
    shutil.rmtree(kept)
    kept.mkdir()
    for adapter in (unpacked / ADAPTERS).glob("*.so"):
        shutil.copy2(adapter, kept)
    add_stand_ins(tools, unpacked / ADAPTERS / STAND_INS)


def add_stand_ins(tools: Toolchain, folder: Path) -> None:
    """Adds empty libraries with the names of torch's, as `auditwheel show` has no way to exclude another package's.

    No process loads them: torch is imported before an adapter, and the loader prefers a library that it has already.
    """
    folder.mkdir()
    for name in torches.LIBRARIES:
        empty = ["-shared", "-nostdlib", "-x", "c++", "/dev/null"]
        run(tools.program("g++"), *empty, f"-Wl,-soname,{name}", "-o", folder / name)


def main() -> None:
    """Builds one wheel for each Python."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pythons", nargs="*", help='such as "3.12" or "newest"; default: all that conda-forge has')
    versions = python_versions(parser.parse_args().pythons)
    tools = Toolchain.install()
    DIST.mkdir(exist_ok=True)
    for version in versions:
        print(f"Python {version}, with adapters for torch {', '.join(torches.releases_for(version))}", flush=True)
        for old in wheels_of(version):
            old.unlink()
        python = conda_python(WORK, version)
        with tempfile.TemporaryDirectory() as folder:
            unpacked = build_plain(tools, python, Path(folder))
            add_adapters(tools, python, version, unpacked)
            run(TOOLS / "wheel", "pack", "--dest-dir", DIST, unpacked)
        print(f"  {wheels_of(version)[0].relative_to(ROOT)}", flush=True)


if __name__ == "__main__":
    main()
