"""Tells what happens to a job, and keeps it in the job's record (theseus_py/record.py).

Every second, each agent measures its own processes (meter.py) and sends the result to the voters. The leader turns
these into lines (narrator.py), which reach every host (history.py) and its file (file.py). recorder.py connects them.
"""
