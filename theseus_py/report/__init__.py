"""Turns a job's record (`theseus_py.record`) into a page and a short text.

`reader` follows the file, and `summary` draws the conclusions, with `faults`, `pace` and `saving`. `page` and `text`
show them, and `server` serves the page while the job runs.
"""
