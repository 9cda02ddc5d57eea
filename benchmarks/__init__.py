"""The benchmarks, in one folder per subject. `python -m benchmarks --help` says how to run them."""
