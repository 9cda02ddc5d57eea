"""The time that a GPU would take, slept; and where a rank's time goes."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

#: Waiting for other stages' computations.
BUBBLE = "bubble"


class Gpu:
    """A rank's clock. Computation owes seconds; before its result may go anywhere, what is left of them is slept.

    So real arithmetic counts as part of a GPU's time, as long as it is the shorter one; `late` is what it was longer.
    """

    def __init__(self) -> None:
        self.waited: dict[str, float] = defaultdict(float)
        self.late = 0.0
        self._owed = 0.0
        self._since = self._waiting_since = time.monotonic()

    def owe(self, seconds: float) -> None:
        """Adds to what the computation at hand takes."""
        self._owed += seconds

    def settle(self) -> None:
        """Returns when the computation so far would have ended."""
        left = self._since + self._owed - time.monotonic()
        if left > 0:
            time.sleep(left)
        elif self._owed > 0:
            self.late -= left
        self._owed = 0.0
        self._since = time.monotonic()

    @contextmanager
    def wait(self, what: str) -> Iterator[None]:
        """Settles, then counts the time inside as waiting for traffic of one kind."""
        self.settle()
        self._waiting_since = self._since
        yield
        self._since = time.monotonic()
        self.waited[what] += self._since - self._waiting_since

    def excuse(self, what: str, sent: float) -> None:
        """Counts as BUBBLE what the last wait took before anything was sent, by this machine's monotonic clock."""
        idle = min(max(0.0, sent - self._waiting_since), self._since - self._waiting_since)
        self.waited[what] -= idle
        self.waited[BUBBLE] += idle


class Busy(torch.autograd.Function):
    """Hands a tensor through, and lets the GPU owe the seconds of what made it; twice as many backward."""

    @staticmethod
    def forward(context: Any, tensor: torch.Tensor, gpu: Gpu, seconds: float) -> torch.Tensor:
        context.gpu, context.seconds = gpu, seconds
        gpu.owe(seconds)
        return tensor.view_as(tensor)

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> Any:
        context.gpu.owe(2 * context.seconds)
        return gradient, None, None
