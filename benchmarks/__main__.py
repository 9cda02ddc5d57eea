"""Runs a benchmark. The links beside this file point here; each runs the benchmark that it is named after."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[1])  # in this folder, `import hermod` would find benchmarks
    from benchmarks.harness.launcher import main

    sys.exit(main())
