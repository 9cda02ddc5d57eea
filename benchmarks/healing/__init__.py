"""Slowdown and reaction time when NICs of a virtual cluster degrade."""
