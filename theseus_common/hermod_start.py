"""Starts `theseus run --hermod` at a process's first optimizer step, and keeps its errors from the program.

It is not in `hermod`, because it must also report that the job's Python cannot load that package.
"""

from __future__ import annotations

import atexit
import contextlib
import multiprocessing
import os
import sys
from collections.abc import Callable
from typing import Any

from theseus_common.steps import steps

__all__ = ["COMPARED_ROUNDS", "start"]

COMPARED_ROUNDS = range(2, 101)


class _Guard:
    def __init__(self, load: Callable[[], Any]) -> None:
        self._load = load
        self._job: Any = None
        # Launchers and helper processes import torch too, and have nothing to report.
        # A fork server, the default from Python 3.14 on, imports the program under the main process's name.
        process = multiprocessing.current_process()
        is_child = process.name != "MainProcess" or getattr(process, "_inheriting", False)
        self._rank = None if is_child else os.environ.get("RANK")
        self._pid = os.getpid()

    def after_step(self, optimizer: Any) -> None:
        try:
            if self._job is None:
                dist = sys.modules["torch"].distributed
                self._rank = str(dist.get_rank()) if dist.is_initialized() else os.environ.get("RANK", "0")
                self._job = self._load()
            self._say(*self._job.after_step(optimizer))
        except Exception as error:
            self._stop(error)

    def at_exit(self) -> None:
        if steps.observer is None or os.getpid() != self._pid:
            return
        if self._job is None:
            self._say("did nothing: no torch.optim optimizer has stepped outside torch.compile")
            return
        try:
            self._say(*self._job.finish())
        except Exception as error:
            self._stop(error)

    def _stop(self, error: Exception) -> None:
        """Every rank reports its own error, since rank 0 may have another model."""
        steps.observer = None
        _print(f"rank {self._rank} stopped looking for models: {type(error).__name__}: {error}")

    def _say(self, *texts: str | None) -> None:
        for text in texts:
            if text and self._rank == "0":
                _print(text)


def _print(text: str) -> None:
    with contextlib.suppress(OSError, ValueError):  # stderr may be closed
        print(f"hermod: {text}\n", end="", file=sys.stderr, flush=True)


def start(load: Callable[[], Any]) -> None:
    """`load` returns a `hermod.torch.auto.job.Job`. It runs late, since torch is still being imported now."""
    guard = _Guard(load)
    steps.observer = guard.after_step
    atexit.register(guard.at_exit)
