"""LEVELLER: jobs that share a network make equal progress.

A controller gives each flow a priority level: the lower a job's progress rate, the higher its level. An agent on every
host reports its jobs' progress and marks their packets. `leveller.core` makes the decisions and does no I/O.
"""
