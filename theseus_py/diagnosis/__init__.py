"""Finds what holds a job up, or has ended it. This package does no I/O and reads no clock.

evidence   what the agents report of their ranks
job        that evidence by communicator, and the form of a finding
waits      follows long waits to the ranks that cause them
lateness   words the ranks that the others keep waiting for
mismatch   finds the ranks whose calls differ
failure    finds the first failure of a job
verdict    all findings about a job
"""
