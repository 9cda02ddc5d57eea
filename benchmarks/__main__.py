"""Runs a benchmark."""

import sys

from benchmarks.harness.launcher import main

if __name__ == "__main__":
    sys.exit(main())
