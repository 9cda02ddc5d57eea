"""The verbs backend on Soft-RoCE, in a virtual machine: bandwidth, healing, failing links, DSCPs and training.

The guest's clock counts instructions, so other work on this machine changes how long a run takes but not its figures.
The first run installs QEMU and perftest, which needs root, and fetches Debian's kernel.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.verbs.guest import NCCL_RATE, PARTS, RATE
from benchmarks.verbs.rxe_bed import SCRIPTS

REPORT = "results.json"


def measure(parts: list[str], quick: bool) -> list[Result]:
    """Boots the guest and runs the parts in it. Raises CalledProcessError."""
    command = [sys.executable, "-m", "benchmarks.verbs.guest", REPORT, "quick" if quick else "full", *parts]
    guest = {"RXE_VM_CLOCK": "0", "RXE_VM_TIMEOUT": "10800", "RXE_VM_MEMORY": "6G", "RXE_VM_ENV": "PYTHONPATH"}
    environment = {**os.environ, **guest, "PYTHONPATH": str(SCRIPTS.parents[1])}
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([SCRIPTS / "rxe-vm", shlex.join(command)], cwd=folder, env=environment, check=True)
        return [Result(**each) for each in json.loads(Path(folder, REPORT).read_text())]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run or a job failed."""
    made = parser(__doc__)
    made.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="what to measure")
    given = made.parse_args()
    machine = describe()
    nics = f"NICs of {RATE / 1e6:.0f} Mbit/s, or of {NCCL_RATE / 1e6:.0f} in the part nccl"
    print(f"{in_words(machine)}; emulated: Soft-RoCE, with {nics}", flush=True)
    try:
        results = measure(given.parts, given.quick)
    except subprocess.CalledProcessError as error:
        print(f"the guest ended with status {error.returncode}; its output is above", file=sys.stderr)
        return 2
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
