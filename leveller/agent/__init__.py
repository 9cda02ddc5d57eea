"""The per-host agent, which reports the progress of jobs and marks their flows."""
