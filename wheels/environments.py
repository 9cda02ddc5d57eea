"""Runs programs, and makes the environments that they come from: conda-forge's by micromamba, Python's by uv."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
WORK = ROOT / "build" / "wheel"
DIST = ROOT / "dist"
# Where the Makefile has installed uv, auditwheel and wheel.
TOOLS = Path(sysconfig.get_path("scripts"))
OLDEST_PYTHON = "3.12"
_CHANNEL = ("--override-channels", "--channel", "conda-forge")


def run(*command: str | Path, environment: Mapping[str, str] | None = None, folder: Path = ROOT) -> str:
    """Returns a program's output. If it fails, this process exits with all that it printed."""
    words = [str(word) for word in command]
    variables = {**os.environ, **(environment or {})}
    done = subprocess.run(words, env=variables, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{done.stdout}{done.stderr}failed with status {done.returncode}: {shlex.join(words)}")
    return done.stdout


def _micromamba() -> str:
    return shutil.which("micromamba") or sys.exit(
        "micromamba is missing, and the wheels' compiler and Pythons come from conda-forge through it. Put it on PATH, "
        "or use `pip wheel .` for a wheel that suits only this machine."
    )


def conda_environment(prefix: Path, *arguments: str) -> Path:
    """Installs packages of conda-forge into `prefix`, unless an earlier call has installed the same."""
    stamp = prefix / ".made"
    if not stamp.exists() or stamp.read_text() != shlex.join(arguments):
        command = [_micromamba(), "create", "--yes", *_CHANNEL]
        shutil.rmtree(prefix, ignore_errors=True)
        run(*command, "--prefix", prefix, *arguments)
        stamp.write_text(shlex.join(arguments))
    return prefix


def conda_python(parent: Path, version: str) -> Path:
    """Returns the interpreter of an environment in `parent` that has this version of CPython."""
    return conda_environment(parent / f"python{version}", f"python={version}") / "bin" / "python"


def python_versions(names: Sequence[str] = ()) -> list[str]:
    """Resolves names such as "3.12" and "newest". Without any, returns all supported releases that conda-forge has."""
    found = json.loads(run(_micromamba(), "search", "--json", *_CHANNEL, f"python>={OLDEST_PYTHON}"))
    releases = (re.fullmatch(r"3\.(\d+)\.\d+", package["version"]) for package in found["result"]["pkgs"])
    known = [f"3.{minor}" for minor in sorted({int(release[1]) for release in releases if release})]
    wanted = {known[-1] if name == "newest" else name for name in names}
    if unknown := wanted.difference(known):
        sys.exit(f"there is no wheel for Python {', '.join(sorted(unknown))}; choose from {' '.join(known)} newest")
    return [version for version in known if version in wanted or not names]


def pip_install(python: Path, *arguments: str | Path) -> None:
    """Installs into the environment of `python`."""
    run(TOOLS / "uv", "pip", "install", "--python", python, *arguments)


def wheels_of(version: str) -> list[Path]:
    """The wheels in dist/ that `make wheel` has built for this version of Python."""
    return sorted(DIST.glob(f"*-cp{version.replace('.', '')}-manylinux*.whl"))
