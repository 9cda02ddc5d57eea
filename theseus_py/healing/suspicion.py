"""A suspicion that a NIC is slow, and the probes that confirm or refute it."""

from __future__ import annotations

import statistics
from collections import deque
from dataclasses import dataclass, field

from theseus_py.healing.blame import Nic

# A probe that reaches this fraction in both directions shows a healthy NIC. A smaller loss will show in use.
PROBE_HEALTHY = 0.85
PROBE_DISCOUNT = 0.95  # discounts a probe below full speed, to allow for bursts
# A probe supports a suspicion if the NIC carried at most this much more than the suspected health, or if it carried
# less than _PROBE_SLOW while the probe got less than SPARE_PART of what the NIC at the other end had to spare.
_CONFIRMING_MARGIN = 0.15
_PROBE_SLOW = 0.7
SPARE_PART = 0.6
_FAR_FASTER = 3.0  # a probe that alone gets this multiple of the suspected health refutes it at any speed
# On a busy machine, about one probe in ten of a healthy NIC is slow. One probe therefore confirms only a suspicion that
# has held in this fraction of its windows. Any other needs two.
_LASTING = 0.5
_OFTEN_ALONE = 0.25  # of its signs; a slow NIC of a ring is alone in about half
# Beside a job's bursts, a probe gets only part of what a NIC has to spare (measured: 0.58 to 0.78).
_BUSY = 0.25
_CROWDED_PART = 0.45
_KEPT_SIGNS = 100  # about those that come during the wait for a probe


def is_crowded(rate: float, others: float) -> bool:
    """Whether the other traffic on one of its NICs explains a probe's rate."""
    return others >= _BUSY and rate >= _CROWDED_PART * (1 - others)


@dataclass
class Suspicion:
    """`left` is the suspected health, and `way` the direction to probe (0: out, 1: in)."""

    since: float
    renewed: float = 0.0
    left: float = 1.0
    way: int = 1
    windows: int = 0  # since it began
    signs: int = 0  # the windows that renewed it
    lone_signs: int = 0  # those in which no rival explained the flows as well
    idle: int = 0  # the other windows in which the job sent nothing
    is_verified: bool = False  # other traffic to the flows' destinations does not explain them
    is_capped: bool = False  # a probe was too slow to fill the NIC, so only the flows can tell
    is_contested: bool = False  # the host's other NICs are as slow, as with a slow rank or trunk
    rivals: set[Nic] = field(default_factory=set)  # the NICs that would explain the same flows
    # By direction, for each probe: what the NIC carried, and whether it was the probe's bottleneck.
    _probed: tuple[list[tuple[float, bool]], ...] = field(default_factory=lambda: ([], []))
    _lefts: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT_SIGNS))

    def renew(self, now: float, left: float) -> None:
        """Takes in a window in which flows show this health."""
        self.renewed, self.left, self.signs = now, left, self.signs + 1
        self._lefts.append(left)

    def take_probe(self, way: int, carried: float, rate: float, others_at_partner: float) -> None:
        """Takes in a probe that reached `rate`, while the NIC `carried` so much in all."""
        had_room = rate < SPARE_PART * (1 - others_at_partner) and not is_crowded(rate, others_at_partner)
        self._probed[way].append((carried, carried < _PROBE_SLOW and had_room))

    def take_capped_probe(self, way: int, carried: float, rate: float) -> None:
        """Takes in a probe that may have been as fast as the agent could send, and so can only refute."""
        self.is_capped = True
        if self._is_exceeded_by(carried) or rate > _FAR_FASTER * self.left:
            self._probed[way].append((1.0, False))

    def _is_exceeded_by(self, carried: float) -> bool:
        return carried >= min(PROBE_HEALTHY, self.left + _CONFIRMING_MARGIN)

    @property
    def is_refuted(self) -> bool:
        probed = self._probed[self.way]
        return any(self._is_exceeded_by(carried) and not is_bottleneck for carried, is_bottleneck in probed)

    @property
    def is_credible(self) -> bool:
        """Behind deep queues, a healthy NIC stalls now and then. So rare signs count only with a probe's support."""
        is_supported = bool(self._probed[self.way]) and not self.is_capped
        return is_supported or self.signs >= _LASTING * (self.windows - self.idle)

    @property
    def stands_out(self) -> bool:
        return self.lone_signs >= _OFTEN_ALONE * self.signs

    @property
    def wants_probe(self) -> bool:
        return len(self._probed[self.way]) < (1 if self.is_lasting and not self.is_contested else 2)

    @property
    def is_lasting(self) -> bool:
        return self.signs >= _LASTING * self.windows

    @property
    def health(self) -> float:
        """The best estimate so far. Flows and probes both give lower bounds."""
        return max((self.left, *(PROBE_DISCOUNT * carried for carried, _ in self._probed[self.way])))

    @property
    def lasting_health(self) -> float:
        """The estimate where flows must decide. The last window alone may be one of a short stall."""
        return max(self.health, statistics.median(self._lefts))
