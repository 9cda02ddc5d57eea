"""The parts of the cluster check that need no GPU. Each is a function that yields rows, in a process of its own."""
