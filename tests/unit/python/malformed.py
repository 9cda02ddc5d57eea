"""Malformed input for decoders, the same on every run."""

from __future__ import annotations

import random
from collections.abc import Iterator


def variants(valid: bytes, seed: int = 0, count: int = 300) -> Iterator[bytes]:
    """Yield every prefix of a valid message, huge lengths at every place, and damaged, longer and random ones."""
    rng = random.Random(seed)
    for at in range(len(valid)):
        yield valid[:at]
        yield valid[:at] + b"\xff\xff\xff\xff" + valid[at + 4 :]
    for _ in range(count):
        damaged = bytearray(valid)
        for _ in range(rng.randint(1, 4)):
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        yield bytes(damaged)
        yield valid + rng.randbytes(rng.randint(1, 64))
        yield rng.randbytes(rng.randint(1, 2 * len(valid)))
    yield valid + bytes(5 << 20)
    for nesting in (b"[", b'{"a":', b"\x91", b"\x81\xa1a"):  # of JSON, and of MessagePack
        yield nesting * 200_000
