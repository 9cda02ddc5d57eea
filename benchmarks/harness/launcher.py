"""Finds the benchmarks and runs one by name."""

from __future__ import annotations

import importlib
import re
import sys
from pathlib import Path

_USAGE = """usage: python -m benchmarks NAME [--quick] [--check] [--json FILE] ...
       python -m benchmarks --list"""


def benchmarks() -> dict[str, str]:
    """Returns the module of each benchmark by name. A benchmark is a module that calls `harness.parser`."""
    files = sorted(Path(__file__).resolve().parents[1].glob("*/[!_]*.py"))
    found = (file for file in files if re.search(r"= parser\(", file.read_text()))
    return {file.stem: f"benchmarks.{file.parent.name}.{file.stem}" for file in found}


def main() -> int:
    """Runs the benchmark that the first argument names."""
    known = benchmarks()
    del sys.argv[0]
    name = sys.argv[0] if sys.argv else "--help"
    if name in known:
        status: int = importlib.import_module(known[name]).main()
        return status
    if name in ("--list", "--help", "-h"):
        print("\n".join(known) if name == "--list" else _USAGE)
        return 0
    print(f"unknown benchmark '{name}': expected one of {', '.join(known)}", file=sys.stderr)
    return 2
