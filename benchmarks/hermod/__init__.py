"""Hermod's coflow priorities, simulated and on a virtual cluster."""
