"""The parts of a check that run on GPUs. Each is a function that yields rows, in a process of its own."""
