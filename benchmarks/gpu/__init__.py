"""Models and counts of GPU kernels, and the benchmark gpu_check."""
