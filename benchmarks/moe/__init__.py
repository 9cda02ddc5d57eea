"""Mixture-of-experts jobs on a virtual cluster: skewed all-to-all, and healing under hybrid parallelism."""
