"""A driver's own counters, as `ethtool -S` shows them. Reading them needs no privilege."""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import re
import socket
import struct

__all__ = ["Statistics"]

_SIOCETHTOOL, _GSTRINGS, _GSTATS, _SS_STATS = 0x8946, 0x1B, 0x1D, 1
_NAME_BYTES = 32
# The kernel takes no size, and the count may change between two calls. Pages that it does not write cost nothing.
_BUFFER_BYTES = 32 << 20


class Statistics:
    """The counters of an interface whose names match a pattern."""

    def __init__(self, interface: str, pattern: str) -> None:
        self._interface, self._pattern = interface, re.compile(pattern)
        self._count: int | None = None
        self._places: dict[str, int] = {}

    def read(self) -> dict[str, int]:
        """Returns nothing if the driver has none of them, or does not answer."""
        if self._count is not None and not self._places:
            return {}
        try:
            values = memoryview(self._ask(struct.pack("=II", _GSTATS, 0), 8)).cast("Q")
            if len(values) != self._count:
                raw = self._ask(struct.pack("=III", _GSTRINGS, _SS_STATS, 0), _NAME_BYTES)
                names = [each.partition(b"\0")[0].decode("latin-1") for (each,) in struct.iter_unpack("32s", raw)]
                self._places = {name: place for place, name in enumerate(names) if self._pattern.fullmatch(name)}
                self._count = len(names)
        except OSError:
            return {}
        return {name: values[place] for name, place in self._places.items()} if len(values) == self._count else {}

    def _ask(self, head: bytes, item_bytes: int) -> bytes:
        """The kernel puts the number of items into the head's last field, and the items behind it."""
        with mmap.mmap(-1, _BUFFER_BYTES, mmap.MAP_PRIVATE) as buffer, socket.socket(type=socket.SOCK_DGRAM) as handle:
            buffer.write(head)
            address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
            fcntl.ioctl(handle, _SIOCETHTOOL, struct.pack("16sP16x", self._interface.encode(), address))
            return buffer.read(struct.unpack_from("=I", buffer, len(head) - 4)[0] * item_bytes)
