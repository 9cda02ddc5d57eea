"""The monitor's settings, and its record of a NIC. health.py lowers the NIC's health, and recovery.py raises it."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

import numpy as np

from theseus_py.healing.gauge import Gauge
from theseus_py.healing.layout import STEPS, rounded_down
from theseus_py.healing.verdict import Limits

PROBE_DEGRADED = 0.2  # probes at or below this fraction mark a NIC that failover avoids
RECENT_PROBES = 3  # the number of recent probes that count, per direction


@dataclass(frozen=True)
class Settings:
    """Times are in seconds. A window is the time between two steps, 20 ms by default."""

    limits: Limits = field(default_factory=Limits)
    in_a_row: int = 2  # consecutive windows in which a NIC must be suspected
    min_doubt: float = 0.5  # the minimum suspicion in doubtful cases; longer than a stall from packet loss
    steady_up: float = 1.0  # the period of good windows before health rises
    dwell: float = 1.0  # the minimum time between two changes of one NIC
    windows_up: int = 8  # the minimum number of windows within steady_up
    min_gain: float = 1.25  # the smallest factor worth a raise: each change costs all ranks new plans
    tie_timeout: float = 1.2  # after this, all tied NICs are marked, unless probes clear them
    confirm_timeout: float = 2.0  # a suspicion that lasts this long without a probe's result counts as confirmed
    max_probe_interval: float = 2.0  # the longest interval between probes of a marked NIC
    retry_backoff: float = 5.0  # a marked NIC without evidence is retried after this; doubles with each retry
    max_backoff: float = 300.0
    backoff_factor_in_use: float = 6.0  # multiplies the backoff while plans still use the NIC
    underload_threshold: float = 0.7  # backlog, relative to healthy NICs, below which a NIC is underloaded
    recovery_factor: float = 1.4  # multiplies the health estimate of an underloaded NIC
    blind_recovery: float = 12.0  # after this many recovery backoffs, health is raised without evidence
    trial: float = 4 / STEPS  # the health at a retry: enough for a plan to use the NIC a little


@dataclass
class NicState:
    """What the monitor keeps of one NIC."""

    health: float = 1.0
    changed_at: float = -math.inf
    is_rising: bool = False  # the last change was a raise, or one is expected
    samples: deque[tuple[float, float]] = field(default_factory=deque)  # (time, health) of windows with evidence
    evidence_at: float = -math.inf
    probe_again: float = 0.0  # the interval to the next probe of a direction that is known to be slow
    # Per direction (out, in): when the last probe ended, and the results since the last change.
    probed_at: list[float] = field(default_factory=lambda: [-math.inf, -math.inf])
    probed: list[deque[float]] = field(default_factory=lambda: [deque(maxlen=RECENT_PROBES) for _ in range(2)])
    capped_at: list[float] = field(default_factory=lambda: [-math.inf, -math.inf])  # the last that told nothing
    retry_backoff: float = 0.0
    tied_since: float = math.inf
    # Per window: the time, and the NIC's backlog relative to that of the healthy NICs.
    underloads: deque[tuple[float, float]] = field(default_factory=deque)
    recovered_at: float = -math.inf  # when health was last raised because of underload
    recovery_backoff: float = 0.0
    raise_due_at: float = math.inf  # since when a raise without evidence has waited for a probe
    suspected: int = 0  # windows in a row
    suspected_since: float = math.inf
    stood_out_at: float = -math.inf  # when its suspicion last stood out; a probe may wrongly end that suspicion
    avoided_since: float = math.inf  # by failover, so flows give little evidence
    avoided_at: float = -math.inf
    steadily_avoided_since: float = math.inf  # with no gap worth mentioning
    is_capped: bool = False  # whether its last probe was too slow to fill it
    still_slow_at: float = -math.inf  # when a backlog last showed that the health is no underestimate
    answered_at: float = -math.inf  # when a probe last had a result
    answer: float = 1.0  # what the NIC carried then
    healthy_at: float = -math.inf  # when a probe last reached full speed
    gauge: Gauge = field(default_factory=Gauge)

    def expect_recovery(self) -> None:
        """Makes probes of both directions due."""
        self.is_rising = True
        self.forget_probes()

    def forget_probes(self) -> None:
        for way in self.probed:
            way.clear()

    def set_health(self, now: float, health: float) -> bool:
        """Drops the evidence for the former health. Returns True, for callers that report a change."""
        self.is_rising = health > self.health
        self.health, self.changed_at = health, now
        self.samples.clear()
        self.forget_probes()
        self.probe_again = 0.0
        self.underloads.clear()
        self.raise_due_at = math.inf
        return True


def health_step(health: float) -> float:
    """Rounds a measured fraction down to a step of the health map."""
    return float(rounded_down(np.float64(health)))
