"""The hosts' step of the monitor for a caller that has the flows of all hosts, such as a simulation."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any

import numpy as np

from theseus_py.healing.blame import Indices, Observation, ends_of
from theseus_py.healing.history import Counts
from theseus_py.healing.verdict import Guidance, HostJudge, Verdict


class Senders:
    """Stands for all hosts at once."""

    def __init__(self, ids: Indices, judge: HostJudge) -> None:
        self._ids, self._judge = ids, judge
        self._rows: dict[tuple[int, ...], int] = {}
        self._ends = np.zeros((2, 0), dtype=np.int64)

    def verdict(self, observations: Mapping[Any, Observation | tuple[float, ...]], guidance: Guidance) -> Verdict:
        rows = [self._rows.setdefault(flow, len(self._rows)) for flow in observations]
        if len(self._rows) > self._ends.shape[1]:
            self._ends = np.array([[self._ids[nic] for nic in ends_of(flow)] for flow in self._rows]).T
        whole = (seen if len(seen) == 4 else Observation(*seen) for seen in observations.values())  # type: ignore[arg-type]
        table = np.zeros((len(self._rows), 4))
        table[rows] = np.fromiter(itertools.chain.from_iterable(whole), np.float64).reshape(-1, 4)
        goodput, backlogged, seconds, avoided = np.maximum(table.T, 0)
        waited = np.minimum(backlogged, 1) * seconds
        length = float(seconds.max(initial=0)) or Observation(0, 0).seconds
        src, dst = self._ends
        return self._judge.step(Counts(src, dst, goodput * waited, waited, avoided > 0, length), guidance)
