"""The C++ tests of this folder, for tests in Python that run them under settings of their own."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest
from gpu_machine.system import with_nvrtc

REPOSITORY = Path(__file__).resolve().parents[2]
PROGRAM = Path(os.environ.get("THESEUS_BUILD_DIR", REPOSITORY / "build")) / "tests" / "test_emu"
LIMIT = 900  # seconds


def run_emulated(tests: str, settings: Mapping[str, str], *flags: str) -> str:
    """Run the tests that a filter of GoogleTest names, disabled ones too; they must pass. Return what they print."""
    if not PROGRAM.exists():
        pytest.skip(f"{PROGRAM} is not built: install GoogleTest (libgtest-dev), then run make test")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("THESEUS_", "NCCL_"))}
    environment = with_nvrtc(environment)
    command = [PROGRAM, f"--gtest_filter={tests}", "--gtest_also_run_disabled_tests", *flags]
    done = subprocess.run(command, env={**environment, **settings}, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    assert " OK ]" in done.stdout, f"there is no test {tests}"
    return done.stdout
