"""The releases of torch that the wheels have compiled adapters for."""

from __future__ import annotations

import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

from wheels.environments import TOOLS, WORK, run

# The three newest, oldest first.
RELEASES = ("2.14.1", "2.15.0", "2.16.0")
# What an adapter links to.
LIBRARIES = ("libtorch_cpu.so", "libc10.so")


def _install(release: str, python: str, target: Path) -> list[str]:
    options = ["--no-deps", "--only-binary", ":all:", "--python-version", python, "--target", str(target)]
    return [str(TOOLS / "uv"), "pip", "install", "--python", sys.executable, *options, f"torch=={release}"]


@cache
def supports(release: str, python: str) -> bool:
    """Whether the index has this release for this version of Python."""
    command = [*_install(release, python, WORK / "torch" / "none"), "--dry-run"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    # Any other failure, such as the network's or an unknown release, must not pass for a "no".
    if done.returncode != 0 and "has no wheels with a matching Python" not in " ".join(done.stderr.split()):
        sys.exit(f"{done.stderr}cannot tell whether torch {release} supports Python {python}")
    return done.returncode == 0


def releases_for(python: str) -> list[str]:
    """Those of RELEASES that support this version of Python."""
    return [release for release in RELEASES if supports(release, python)]


def package_folder(release: str, python: str) -> Path:
    """Returns what an adapter needs of a release's package. It serves all Pythons; `python` is one that it supports."""
    kept = WORK / "torch" / release
    if not kept.exists():
        # The running Python's download is the most likely to be in uv's cache.
        own = f"{sys.version_info.major}.{sys.version_info.minor}"
        whole = WORK / "torch" / "download"
        shutil.rmtree(whole, ignore_errors=True)
        run(*_install(release, own if supports(release, own) else python, whole))
        for library in (whole / "torch" / "lib").glob("*.so*"):
            if library.name not in LIBRARIES:
                library.unlink()
        (whole / "torch").rename(kept)
        shutil.rmtree(whole)
    return kept
