"""Benchmarks of schedules that improve while a job runs."""
