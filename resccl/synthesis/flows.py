"""Minimum cuts, by SciPy's maximum flow."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np
from numpy.typing import ArrayLike, NDArray

Mask = NDArray[np.bool_]

_UNITS = 1 << 28  # SciPy takes 32-bit capacities


def cuts_below(
    need: float, edges: tuple[ArrayLike, ArrayLike, ArrayLike], source: int, sinks: Iterable[int]
) -> Iterator[Mask]:
    """For each sink to which less than `need` can flow, yield the smallest sink side of a minimum cut.

    `edges` are tails, heads and capacities; parallel edges add up. `source` is the last node. Capacities are rounded
    up to a 2^28th of `need`, so a cut that is yielded really is below it.
    """
    from scipy.sparse import csr_array
    from scipy.sparse.csgraph import breadth_first_order, maximum_flow

    tails, heads, capacities = (np.asarray(each) for each in edges)
    ends = tails.astype(np.int32), heads.astype(np.int32)
    graph = csr_array((capacities.astype(np.float64), ends), shape=(source + 1, source + 1))
    graph.eliminate_zeros()
    graph.data = np.ceil(np.minimum(graph.data / need, 1.0) * _UNITS + 1e-3).astype(np.int32)
    for sink in sinks:
        found = maximum_flow(graph, source, int(sink))
        if found.flow_value < _UNITS:
            backwards = ((graph - found.flow) > 0).T.tocsr()
            side = np.zeros(source + 1, dtype=bool)
            side[breadth_first_order(backwards, int(sink), return_predecessors=False)] = True
            yield side
