"""Finds the ranks and pipeline stages that a job waits for (docs/guides/stragglers.md). Pure.

timeline   on each host, turns the calls of a process into a few rows
matching   joins the rows of all ranks by their call
tables     keeps the sums of each communicator and of each of its ranks
analysis   judges those sums step by step
wording    makes findings of the result
"""
