"""When the calls of a process began and ended (csrc/observe/call_times.h).

Payload of a REPORT, little-endian: u32 version (2), u32 kind (3), and then calls of 48 bytes each.
"""

from __future__ import annotations

import struct

from theseus_py.agent.ipc.wire import BadFrame

__all__ = ["is_call_times", "read_call_times"]

_HEAD = struct.pack("<II", 2, 3)
_CALL_BYTES = 48


def is_call_times(payload: bytes) -> bool:
    """Returns whether a REPORT is of this kind."""
    return payload.startswith(_HEAD)


def read_call_times(payload: bytes) -> bytes:
    """Returns the calls. Raises BadFrame."""
    if (len(payload) - len(_HEAD)) % _CALL_BYTES:
        raise BadFrame("a report of calls ends within a call")
    return payload[len(_HEAD) :]
