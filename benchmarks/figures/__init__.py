"""`python -m benchmarks.figures` runs the benchmarks and writes the manual's tables."""
