"""The healing monitor's processor time in a large job, on made-up all-to-all traffic in which one NIC gets slow."""

from __future__ import annotations

import time
from statistics import mean

import msgspec
import numpy as np

from theseus_py.agent.monitors.leader import Leader
from theseus_py.agent.monitors.messages import INVENTORY_SECONDS, Report
from theseus_py.healing.history import Counts
from theseus_py.healing.layout import Inventory, NicInfo
from theseus_py.healing.publish import Published
from theseus_py.healing.verdict import HostJudge, window_seconds

_RATE = 25e9
_CAP_AT = 110  # steps; more than the monitor's longest span
_CAPPED_SECONDS = 3.0  # no probe answers here, so a suspicion is confirmed when its probe times out
_SLOW = (1, 2)  # host and rail


def step_seconds(hosts: int, nics: int) -> tuple[float, float]:
    """Returns the mean time of a host's step and of the leader's, with the encoding and decoding of the reports.

    Each is the larger of its means before and after the cap. Raises RuntimeError if the wrong NICs are blamed.
    """
    ids = 1 + np.arange(hosts * nics).reshape(hosts, nics)
    names = [f"host{host}" for host in range(hosts)]
    inventories = [
        msgspec.json.encode(Inventory(name, nics, True, tuple(NicInfo(nic, "", "", _RATE) for nic in own))).decode()
        for name, own in zip(names, ids.tolist(), strict=True)
    ]
    judges = [HostJudge(dict.fromkeys(own, _RATE)) for own in ids.tolist()]
    leader, window = Leader(names, Published(), session=1), window_seconds(hosts, _RATE)
    host_seconds, leader_seconds = [], []
    for step in range(_CAP_AT + round(_CAPPED_SECONDS / window)):
        if step in (0, _CAP_AT):
            counts = [_counts(ids, host, window, is_capped=step > 0) for host in range(hosts)]
        is_due = step % round(INVENTORY_SECONDS / window) == 0
        directive, begin = leader.directive, time.process_time()
        payloads = [
            msgspec.msgpack.encode(
                Report(directive.session, inventory if is_due else "", judge.step(own, directive.guidance))
            )
            for judge, own, inventory in zip(judges, counts, inventories, strict=True)
        ]
        judged = time.process_time()
        leader.step(step * window, dict(zip(names, payloads, strict=True)))
        leader_seconds.append(time.process_time() - judged)
        host_seconds.append((judged - begin) / hosts)
    if leader.monitor is None or set(leader.monitor.marked) != {_SLOW}:
        raise RuntimeError(f"{hosts} hosts: the monitor did not blame the slow NIC, or not it alone")
    host, lead = (max(mean(each[:_CAP_AT]), mean(each[_CAP_AT:])) for each in (host_seconds, leader_seconds))
    return host, lead


def _counts(ids: np.ndarray, host: int, window: float, is_capped: bool) -> Counts:
    """One window of a host's flows: one to every other host on each rail, all backlogged."""
    dst = np.delete(ids, host, axis=0).ravel()
    src = np.tile(ids[host], len(ids) - 1)
    speed = np.where(is_capped & ((src == ids[_SLOW]) | (dst == ids[_SLOW])), 0.1, 1.0)
    moved = speed * _RATE * window / (len(ids) - 1)
    return Counts(src, dst, moved, np.full(len(dst), window), np.zeros(len(dst), dtype=np.bool_), window)
