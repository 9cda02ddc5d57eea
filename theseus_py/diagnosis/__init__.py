"""Finds what holds a job up, for `theseus diagnose`. This package does no I/O and reads no clock.

evidence   what the agents report of their ranks
job        that evidence by communicator, and the form of a finding
waits      follows long waits to the ranks that cause them
lateness   finds the ranks that the others keep waiting for
verdict    all findings about a job
"""
