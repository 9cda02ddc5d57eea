"""The lines that the backend prints for the user."""

from __future__ import annotations

import sys

_said: set[str] = set()


def say(text: str) -> None:
    """Print one line."""
    print(f"theseus: {text}\n", end="", file=sys.stderr, flush=True)


def say_once(text: str, rank: int) -> None:
    """Print one line on rank 0, unless this process has printed it."""
    if rank == 0 and text not in _said:
        _said.add(text)
        say(text)
