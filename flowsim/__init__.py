"""Fluid network simulation: flows that share links, tasks that occupy executors, and dependencies between them.

A flow moves its bytes over all links of its path at once, at a rate that depends on the competing flows: strict
priority between classes, weighted max-min fairness inside one. Time jumps from event to event, so the cost of a run
depends on the number of flows, not of bytes.

    net = flowsim.Network()
    link, gpu = net.add_link(100e9), net.add_executor()
    compute = net.add(flowsim.Task(2e-3, executor=gpu))
    send = net.add(flowsim.Flow([link], 1e9, after=[compute]))
    result = net.run()
    result.finish[send], result.link_utilisation[link]

`net.live()` lets the caller start flows and change priorities between events. `flowsim.topology` builds stars, fat
trees and clusters of GPU servers.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flowsim.live import Live
    from flowsim.network import Flow, Network, Task
    from flowsim.result import Result, Timeline
    from flowsim.topology import Cluster, FatTree, Star, cluster, fat_tree, star

_MODULES = ("result", "live", "network", "topology")

__all__ = [
    "Cluster",
    "FatTree",
    "Flow",
    "Live",
    "Network",
    "Result",
    "Star",
    "Task",
    "Timeline",
    "cluster",
    "fat_tree",
    "star",
]


def __getattr__(name: str) -> object:
    """Loads the engine at first use: all commands import theseus_common, and most need neither it nor NumPy."""
    if name in (*_MODULES, "_core"):
        return import_module(f"{__name__}.{name}")
    for module in _MODULES if name in __all__ else ():
        if (found := getattr(import_module(f"{__name__}.{module}"), name, None)) is not None:
            globals()[name] = found
            return found
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
