"""Benchmarks of what the agents conclude from watching a job."""
