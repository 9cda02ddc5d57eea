"""Runs the C++ contract tests of the CUDA driver interface (tests/unit/drivers) and reports one row per test."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from theseus_py.check.row import BAD, GOOD, LEFT_OUT, Row, shorten

# Those that run on every driver, by the name of their part.
SUITES = {
    "devices": "DeviceContract",
    "memory": "MemoryContract",
    "ipc": "IpcContract",
    "streams": "StreamContract",
    "graphs": "GraphContract",
    "kernels": "KernelContract",
}
_RESULT = re.compile(r"\[ +(OK|FAILED|SKIPPED) +\] Drivers/\w+\.(\w+)/.* \((\d+ ms)\)")
_VERDICTS = {"OK": GOOD, "FAILED": BAD, "SKIPPED": LEFT_OUT}


def run_suite(part: str, program: str, suite: str, driver: str) -> Iterator[Row]:
    """Yields rows as the tests finish, so that a later hang or crash does not lose them."""
    if not Path(program).exists():
        yield Row(part, suite, BAD, note=f"{program} is not built: run `make tests-build`")
        return
    command = [program, f"--gtest_filter=Drivers/{suite}.*/{driver}", "--gtest_color=no"]
    verdicts: list[str] = []
    output: list[str] = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, errors="replace") as tests:
        for line in tests.stdout or ():
            if line.startswith("[ RUN"):
                output.clear()
            elif result := _RESULT.match(line):
                verdicts.append(_VERDICTS[result[1]])
                note = "" if verdicts[-1] == GOOD else shorten(" ".join(output))
                yield Row(part, result[2], verdicts[-1], measured=result[3], note=note)
            else:
                output.append(line.strip())
    if not verdicts or (tests.returncode != 0 and BAD not in verdicts):
        yield Row(part, suite, BAD, note=f"the test program exited with {tests.returncode} after {len(verdicts)} tests")
