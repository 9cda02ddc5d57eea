"""What the two ends of a check say to each other.

The sender begins with BEGIN and gets an Offer. Each further frame of it is answered with the Arrivals since the last.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from leveller.wire import Port

__all__ = ["BEGIN", "LONGEST_CHECK", "STREAMS", "Arrivals", "Offer"]

BEGIN = b"check 1"
#: Seconds after which either end gives up.
LONGEST_CHECK = 60.0
#: Connections of the load: several, so that under ECMP one is likely to share the probes' path.
STREAMS = 8

#: By a probe's number: its DSCP, and the receiving kernel's time in nanoseconds.
Arrivals = dict[int, tuple[int, int]]


class Offer(msgspec.Struct, frozen=True):
    """Where to send. A probe is the token and a number of two bytes."""

    load_port: Port
    probe_port: Port
    token: Annotated[bytes, msgspec.Meta(max_length=16)]
