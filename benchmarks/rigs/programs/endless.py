"""How a program that trains until it is killed reports its steps and is paused (rigs/endless_job.py)."""

from __future__ import annotations

import math
import time
from pathlib import Path

import torch.distributed as dist


def end_step(folder: str, step: int, loss: float, saving: float = 0.0) -> None:
    """The last rank logs the time, the seconds of its checkpoint and the loss. Returns once another step may begin."""
    if dist.get_rank() == dist.get_world_size() - 1:
        with open(Path(folder, "ends"), "a") as ends:
            ends.write(f"{time.monotonic():.6f} {saving} {loss!r}\n")
    while step >= _last_step(folder):
        time.sleep(0.02)


def _last_step(folder: str) -> float:
    try:
        return int(Path(folder, "hold").read_text())
    except FileNotFoundError:
        return math.inf
