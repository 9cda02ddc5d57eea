"""Instructions that a message costs in the multi-rail layer and the verbs backend, counted by callgrind.

The last row adds a GPU's proxy, without its idle polls. The rail counts as fast, which makes writes long.
The messages cross the emulated libibverbs, whose own instructions are left out: a real provider adds its own. Needs
valgrind and the C++ tests (`make tests-build`).
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.harness import Result, describe, finish, format_size, in_words, parser, table
from benchmarks.harness.callgrind import READABLE, inclusive_costs

PROGRAM = Path(__file__).resolve().parents[2] / "build" / "tests" / "test_verbs"
# Bytes, and whether the buffers are registered.
CASES = ((64, False), (8 << 10, False), (128 << 10, False), (128 << 10, True), (512 << 10, True))
PROXY_BYTES, PROXY_TARGET = 512 << 10, 5000
LINE_BYTES_PER_SECOND = 400e9 / 8
# The model of a core: 3 GHz, and one instruction a cycle.
INSTRUCTIONS_PER_SECOND = 3e9
# callgrind would count an instruction for each byte of a `rep movsb`.
_VECTOR_COPIES = {"GLIBC_TUNABLES": "glibc.cpu.x86_rep_movsb_threshold=0x1000000"}
EMULATOR = re.compile(r"\(anonymous namespace\)::(post_send|post_recv|poll_cq|req_notify_cq)\(")


def count(suite: str, function: str, size: int, registered: bool, messages: int) -> float:
    """Returns the instructions a message inside one function of the test, without those of the emulator."""
    with tempfile.NamedTemporaryFile("r") as profile:
        flags = [f"--toggle-collect=theseus::{function}*", *READABLE]
        command = ["valgrind", "--tool=callgrind", "--fair-sched=yes", f"--callgrind-out-file={profile.name}", *flags]
        sizes = {"THESEUS_TEST_MESSAGES": str(messages), "THESEUS_TEST_MESSAGE_BYTES": str(size)}
        sizes["THESEUS_TEST_REGISTERED"] = str(int(registered))
        test = [str(PROGRAM), f"--gtest_filter={suite}.*"]
        subprocess.run(
            [*command, *test], env={**os.environ, **sizes, **_VECTOR_COPIES}, capture_output=True, check=True
        )
        costs = inclusive_costs(profile.read())
    whole = sum(cost for (_, callee), cost in costs.items() if callee.startswith(f"theseus::{function}"))
    emulator = sum(cost for (_, callee), cost in costs.items() if EMULATOR.match(callee))
    if not 0 < emulator < whole:
        raise ValueError(f"the profile of {PROGRAM} lacks {function} or the emulator: build it with its symbols")
    return (whole - emulator) / messages


def main() -> int:
    """Entry point: 0, 1 if --check and the target is missed, 2 if the benchmark could not run."""
    given = parser(__doc__).parse_args()
    if shutil.which("valgrind") is None or not PROGRAM.exists():
        print("this needs valgrind and the C++ tests: install valgrind, and run make tests-build", file=sys.stderr)
        return 2
    machine = describe()
    print(f"{in_words(machine)}; cores are modelled, at 3 GHz and one instruction a cycle")
    messages = 100 if given.quick else 1000
    counts, rows = {}, []
    cases = [("VerbsCost", size, registered, ", registered" if registered else "") for size, registered in CASES]
    for suite, size, registered, words in [*cases, ("ProxyCost", PROXY_BYTES, True, ", through the proxy")]:
        name = format_size(size) + words
        functions = ("counted_send", "counted_receive")
        counts[name] = ends = [count(suite, function, size, registered, messages) for function in functions]
        cores = sum(ends) * LINE_BYTES_PER_SECOND / size / INSTRUCTIONS_PER_SECOND
        rows.append([name, *(f"{end:.0f}" for end in ends), f"{cores:.3g}"])
    print(table(["message", "instructions to send", "to receive", "cores for 400 Gbit/s each way"], rows))
    proxy = Result("the proxy's busier end", max(ends), PROXY_TARGET, "instructions")
    return finish(given, machine, [proxy], instructions=counts)


if __name__ == "__main__":
    sys.exit(main())
