"""Turns readings into findings. Pure: no I/O, clock or thread."""
