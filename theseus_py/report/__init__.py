"""Turns a job's record (`theseus_py.record`) into a page and a short text.

`reader` follows the file, and `summary` draws the conclusions, with `faults`, `pace` and `saving`. `runs` finds many
records, and `history` draws theirs. `page`, `text` and `data` show them, and `server` serves the page while a job runs.
"""
