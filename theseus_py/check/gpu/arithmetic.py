"""Every reduction of every type gives the host's bits, also of NaNs, infinities, zeros, subnormal numbers and ties.

The emulator computes with other instructions than a GPU does, so this is for hardware above all.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from theseus_py import Communicator, device, group, init_all
from theseus_py.check.row import BAD, GOOD, Row
from theseus_py.check.runner import Part, run_part
from theseus_py.dtypes import Collective, DataType, RedOp, size_of

Codes = npt.NDArray[np.unsignedinteger[Any]]
_DRAWN = 1 << 16
_HOST_SECONDS = 60.0


def operands(dtype: DataType) -> Codes:
    """Two rows of bits: all pairs of the edges (of bytes: of all), random pairs, and pairs of like magnitude.

    Their length is odd, so that some elements are in no whole vector.
    """
    bits, code = 8 * size_of(dtype), np.dtype(f"u{size_of(dtype)}")
    sign = 1 << bits - 1
    # Whatever the width of a mantissa: the smallest normal number, one, infinity, and what lies beside them.
    marks = [mark for low in range(bits - 1) for mark in (1 << low, sign // 2 - (1 << low), sign - (1 << low))]
    near = {(mark + step + half) % (2 * sign) for mark in marks for step in (-1, 0, 1) for half in (0, sign)}
    edges = np.array(range(256) if bits == 8 else sorted(near), code)
    left, right = np.random.default_rng(0).integers(0, 2 * sign, (2, _DRAWN + 1), code)
    alike = left ^ (right & code.type(sign | (sign >> bits // 4) - 1))
    pairs = [(edges.repeat(edges.size), np.tile(edges, edges.size)), (left, right), (left[1:], alike[1:])]
    return np.concatenate(pairs, axis=1)


def _reduce(
    ranks: Sequence[Communicator], places: Sequence[tuple[int, int]], count: int, dtype: DataType, op: RedOp
) -> None:
    """In place; `places` has each rank's address and stream. By address, as NumPy lacks some of the types."""
    with group():
        for rank, (address, stream) in zip(ranks, places, strict=True):
            rank._core.run_plan(0, Collective.ALL_REDUCE, address, address, count, dtype, op, 0, stream)


def on_host(types: Sequence[str], ops: Sequence[str], folder: str) -> Iterator[Row]:
    """Leave the results of THESEUS_DEVICE=host in `folder`. A part without rows, unless it fails."""
    ranks = init_all(2)
    for name in types:
        for op in ops:
            data = operands(DataType[name])
            _reduce(ranks, [(row.ctypes.data, 0) for row in data], data.shape[1], DataType[name], RedOp[op])
            np.save(f"{folder}/{name}-{op}.npy", data[0])
    yield from ()


def _difference(ranks: Sequence[Communicator], dtype: DataType, op: RedOp, expected: Codes) -> str:
    data = operands(dtype)
    on_gpu = [(device.from_numpy(row, 0), device.Stream(0)) for row in data]
    _reduce(ranks, [(array.address, stream.handle) for array, stream in on_gpu], data.shape[1], dtype, op)
    for found in [array.numpy(stream) for array, stream in on_gpu]:
        if (wrong := np.flatnonzero(found != expected)).size:
            at = wrong[0]
            what = f"{op.name.lower()} of {data[0, at]:#x} and {data[1, at]:#x}"
            return f"{what} is {found[at]:#x}, on the host {expected[at]:#x} ({wrong.size} differ)"
    return ""


def against_host(types: Sequence[str] = (), ops: Sequence[str] = ()) -> Iterator[Row]:
    """A row for each type. Names are those of DataType and RedOp; none: all."""
    types, ops = types or list(DataType.__members__), ops or list(RedOp.__members__)
    with tempfile.TemporaryDirectory() as folder:
        failures: list[Row] = []
        arguments = {"types": types, "ops": ops, "folder": folder}
        host = Part("arithmetic", __name__, "on_host", _HOST_SECONDS, arguments, {"THESEUS_DEVICE": "host"})
        run_part(host, host.seconds, failures.append)
        if failures:
            yield from failures
            return
        ranks = init_all(2, [0, 0])
        for name in types:
            expected = {RedOp[op]: np.load(f"{folder}/{name}-{op}.npy") for op in ops}
            wrong = [said for op, bits in expected.items() if (said := _difference(ranks, DataType[name], op, bits))]
            what = f"{name}: {', '.join(ops)}".lower()
            yield Row("arithmetic", what, BAD if wrong else GOOD, against="the host's bits", note="; ".join(wrong))
