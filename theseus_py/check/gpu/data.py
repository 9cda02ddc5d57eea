"""Fills and checks GPU buffers that are too large to compute whole on the host, with the values of `theseus perf`.

Results are compared whole up to 4 MB, and in evenly spaced windows beyond that.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from theseus_py import device
from theseus_py.dtypes import DataType, size_of
from theseus_py.perf.collectives import COLLECTIVES, Shape
from theseus_py.perf.values import ELEMENT_TYPES, PERIOD, Problem

_WHOLE = 1 << 20  # elements
_WINDOW = 1 << 14
_WINDOWS = 16


@dataclass(frozen=True)
class Case:
    """A collective over `ranks`, for a row of `elements` (see CollectiveKind.shape)."""

    collective: str
    ranks: int
    elements: int
    root: int = 0
    element: DataType = DataType.FLOAT32  # `fill` and `wrong_elements` know no other

    def shape(self, rank: int) -> Shape:
        return COLLECTIVES[self.collective].shape(self.elements, self.ranks, rank)

    @property
    def bytes(self) -> int:
        """Of the larger buffer of a rank, as nccl-tests counts them."""
        return self.shape(0).largest * size_of(self.element)

    @property
    def bus_factor(self) -> float:
        return COLLECTIVES[self.collective].bus_factor(self.ranks)

    @property
    def problem(self) -> Problem:
        """The inputs and results. A rank's float32 input depends on neither the collective nor the number of ranks."""
        return Problem(
            COLLECTIVES[self.collective], ELEMENT_TYPES["float"], "sum", self.ranks, self.root, self.elements
        )


def fill(buffer: device.Array, rank: int, stream: device.Stream) -> None:
    """Write a rank's values: one piece from the host, which copies of itself on the device then double."""
    piece = min(buffer.size, PERIOD * 64)
    buffer[:piece].copy_from(np.resize(Case("all_reduce", rank + 1, 0).problem.period(rank), piece), stream)
    driver = device.driver()
    while piece < buffer.size:
        more = min(piece, buffer.size - piece)
        driver.copy(buffer.device, buffer[piece : piece + more].address, buffer.address, more * 4, stream.handle)
        piece += more


def wrong_elements(case: Case, rank: int, buffer: device.Array, stream: device.Stream) -> int:
    """How many of those elements of a receive buffer that are looked at are wrong."""
    if buffer.size == 0:
        return 0
    if buffer.size <= _WHOLE:
        starts, length = np.array([0]), buffer.size
    else:
        length = _WINDOW
        starts = np.linspace(0, buffer.size - length, _WINDOWS, dtype=np.int64)
    wrong = 0
    for start in starts.tolist():
        found = buffer[start : start + length].numpy(stream)
        wrong += case.problem.wrong(rank, found, start, length)
    return wrong
