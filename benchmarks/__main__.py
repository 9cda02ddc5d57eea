"""Runs a benchmark."""

import sys
from pathlib import Path

if __name__ == "__main__":
    if Path(__file__).stem == "gpu_check":  # the link of that name
        sys.path[0] = str(Path(__file__).resolve().parents[1])
        sys.argv.insert(1, "gpu_check")
    from benchmarks.harness.launcher import main

    sys.exit(main())
