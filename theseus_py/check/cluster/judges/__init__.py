"""Turns the measurements of the cluster check into findings. Pure: no I/O, clock or thread."""
