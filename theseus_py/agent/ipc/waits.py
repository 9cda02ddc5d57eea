"""How long the calls of a process have waited, by collective (csrc/observe/wait_times.h).

Payload of a REPORT, little-endian, `text` as in wire.py:

    u32 version (2), u32 kind (2), u32 bounds, bounds x u64 ns,
    u32 number, number x (text collective, u64 ns in all, (bounds + 1) x u64 waits up to each bound, and beyond)
"""

from __future__ import annotations

import struct
from typing import Any

from theseus_py.agent.ipc.wire import BadFrame, Unpacker

__all__ = ["is_waits", "read_waits"]

_HEAD = struct.pack("<II", 2, 2)
_MOST = 64  # bounds, and collectives


def is_waits(payload: bytes) -> bool:
    """Returns whether a REPORT is of this kind."""
    return payload.startswith(_HEAD)


def read_waits(payload: bytes) -> list[dict[str, Any]]:
    """Returns each collective's `seconds`, its `counts`, and their `bounds` in seconds. Raises BadFrame."""
    reader = Unpacker(payload[len(_HEAD) :])
    bounds = [reader.u64() / 1e9 for _ in range(_number(reader))]
    waits = [
        {
            "collective": reader.raw().decode(errors="replace"),
            "seconds": reader.u64() / 1e9,
            "counts": [reader.u64() for _ in range(len(bounds) + 1)],
            "bounds": bounds,
        }
        for _ in range(_number(reader))
    ]
    reader.end()
    return waits


def _number(reader: Unpacker) -> int:
    if (number := reader.u32()) > _MOST:
        raise BadFrame(f"a report of waits has at most {_MOST} bounds and collectives")
    return number
