"""Estimates the time that slow NICs cost, and that healing saved. Pure.

*Without healing* means a fixed plan and no failover: each NIC of a host carries an equal share of its bytes, whatever
its speed, and a step ends when the slowest NIC has carried its share. If that share takes w seconds on a healthy NIC, a
step of t seconds takes t + w (1/h - 1) at health h. If computation hides the traffic perfectly it takes max(t, w/h),
which gives the lower figure.

A fault lasts for a time, not for a number of steps. So the job without healing runs beside the real one for as long as
a NIC is slow, and falls behind. It then makes up the missing steps: at the healthy pace if the NIC was restored, and
otherwise at the slow one. That time is the saving. Nothing here is fitted to a measurement.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from theseus_py.record import Host
from theseus_py.report.faults import FINDING_SECONDS, Period, Span
from theseus_py.report.pace import Pace, Usual

__all__ = ["METHOD", "Saving", "estimate", "time_lost"]

METHOD = (
    "The time lost is what the steps took while a NIC was slow, beyond as many healthy steps. "
    "Without healing means a fixed plan and no failover: every NIC of a host carries an equal share, and each step "
    "waits for the slowest. The estimate takes a healthy step from before the fault, and stretches the time of that "
    "share by the NIC's measured speed. The time saved is what such a job would need to make up the steps by which it "
    "fell behind. The lower figure holds if computation hides all traffic. Only avoided NICs save time."
)

_NEAREST = 64  # healthy samples that describe the job at the time of a fault
_FEWEST_STEPS = 5  # among them for a loss, which is a small difference of two times
_PAUSE_STEPS = 2  # a longer time without traffic is not the computation of a step


@dataclass
class Saving:
    """The estimate, in seconds; negative if healing cost time.

    stalls: a NIC was dead at the end, so the job without healing would not have got this far; `seconds` then assumes
        that the NIC was replaced at that moment
    counted, unknown: periods with an estimate, and those that lack the measurements for one
    step_times: begin, end and the seconds of a step without healing
    """

    seconds: float = 0.0
    at_least: float = 0.0
    stalls: bool = False
    counted: int = 0
    unknown: int = 0
    step_times: list[tuple[float, float, float]] = field(default_factory=list)


def estimate(periods: Sequence[Period], pace: Pace, hosts: Mapping[str, Host]) -> Saving:
    """Returns the saving of all periods in which traffic avoided a NIC."""
    saving = Saving()
    for period, healthy, _ in _with_healthy_steps(periods, pace):
        if not (period.healed or period.avoided):
            continue
        # A NIC that was slow throughout leaves only the healed steps, which are nearly as fast as healthy ones.
        usual = healthy or pace.usual(np.arange(*np.searchsorted(pace.end, (period.begin, period.end), side="right")))
        if usual is None or any(span.health is None for span in period.spans):
            saving.unknown += 1
        else:
            _add(saving, period, pace, usual, hosts)
    return saving


def time_lost(periods: Sequence[Period], pace: Pace) -> float | None:
    """Returns the seconds that all periods have cost; None if there is no period, or too few healthy steps."""
    losses = []
    for period, healthy, onset in _with_healthy_steps(periods, pace, _FEWEST_STEPS):
        if healthy is None or not pace.counts_steps:  # without steps, computation looks like a pause
            return None
        first, earliest = period.spans[0], max(onset, period.begin - FINDING_SECONDS)
        # Before `earliest` there is only the rest of a step, in which the NIC is not known to be dead.
        unnoticed = Span(onset, earliest, first.fault, None), replace(first, begin=earliest, end=period.begin)
        loss = sum(_lost_in(span, pace, healthy.seconds) for span in (*unnoticed, *period.spans))
        losses.append(max(0.0, loss))  # steps that have become shorter for another reason make up for no other fault
    return sum(losses) if losses else None


def _lost_in(span: Span, pace: Pace, step: float) -> float:
    """A job that is stuck on a dead NIC looks like one that pauses, so there all of the time counts."""
    is_avoided = span.fault.avoided if span.fault.healed is None else span.fault.healed <= span.begin
    pause = math.inf if span.health == 0 and not is_avoided else _PAUSE_STEPS * step
    return pace.unpaused_between(span.begin, span.end, pause) - pace.steps_between(span.begin, span.end) * step


def _with_healthy_steps(
    periods: Sequence[Period], pace: Pace, fewest: int = 0
) -> Iterator[tuple[Period, Usual | None, float]]:
    """Yields each period with the mean of the nearest healthy steps, and the time at which its fault may have begun."""
    ends = [period.end for period in periods]
    calm_since = (*(pace.begin[pace.steps > 0][:1].tolist() or [0.0]), *ends)
    # A NIC was slow before it was found. At least half of the time since the last period counts as healthy.
    onsets = [
        period.begin - min(FINDING_SECONDS, max(0.0, period.begin - since) / 2)
        for period, since in zip(periods, calm_since, strict=False)
    ]
    step_ends = np.append(0.0, pace.end[pace.steps > 0])
    # The step that was under way counts whole, so all of its time must too.
    onsets = np.maximum(step_ends[np.searchsorted(step_ends, onsets, side="right") - 1], [0.0, *ends][:-1]).tolist()
    is_healthy = np.searchsorted(onsets, pace.end, side="left") == np.searchsorted(ends, pace.begin, side="right")
    healthy = np.flatnonzero(is_healthy & (pace.steps > 0))
    places = np.searchsorted(pace.end[healthy], onsets, side="right")
    for period, onset, place in zip(periods, onsets, places, strict=True):
        sides = healthy[max(0, place - _NEAREST) : place], healthy[place : place + _NEAREST]
        enough = (each for each in sides if len(each) and pace.steps[each].sum() >= fewest)
        if period.spans:
            yield period, next(map(pace.usual, enough), None), onset


def _add(saving: Saving, period: Period, pace: Pace, usual: Usual, hosts: Mapping[str, Host]) -> None:
    serial, hidden = zip(*(_step_times(span, usual, hosts.get(span.fault.host)) for span in period.spans), strict=True)
    active = [pace.active_between(span.begin, span.end) for span in period.spans]
    steps = sum(pace.steps_between(span.begin, span.end) for span in period.spans)
    is_over = period.restored or period.spans[-1].end < period.end  # or the host has left

    def to_make_up(times: Sequence[float]) -> float:
        behind = steps - sum(seconds / step for seconds, step in zip(active, times, strict=True))
        return behind * (usual.seconds if is_over or math.isinf(times[-1]) else times[-1])

    saving.seconds += to_make_up(serial)
    saving.at_least += to_make_up(hidden)
    saving.stalls |= not is_over and math.isinf(serial[-1]) and steps > 0
    saving.counted += 1
    saving.step_times += [(span.begin, span.end, step) for span, step in zip(period.spans, serial, strict=True)]


def _step_times(span: Span, usual: Usual, host: Host | None) -> tuple[float, float]:
    """The seconds of a step without healing: if computation hides none of the traffic, and if it hides all."""
    nics = () if host is None else host.nics
    speed = next((nic.speed for nic in nics if span.fault.nic in ("", nic.name)), 0.0)
    # Where the NIC's speed is not known, the time that ranks wait stands for the time on the wire.
    share = usual.host_bytes / len(nics) / speed if speed >= 1 else usual.waiting
    share = min(share, usual.seconds)
    slow = share / span.health if span.health else math.inf
    return usual.seconds - share + slow, max(usual.seconds, slow)
