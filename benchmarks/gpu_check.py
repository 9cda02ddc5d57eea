"""`python benchmarks/gpu_check.py` is `python -m benchmarks gpu_check`, from any folder."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[1])  # in this folder, `import hermod` would find benchmarks
    from benchmarks.gpu.gpu_check import main

    sys.exit(main())
