"""The time of an algorithm's messages between hosts in the fluid simulator. Moving data inside a host is free."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

import flowsim


def simulated_time(algorithm: dict[str, Any], ranks_per_host: int, nic_of: NDArray[Any], speeds: NDArray[Any]) -> float:
    """Returns the time in units of one chunk over one healthy NIC.

    `nic_of[rank, rail]` indexes `speeds`. A message waits for the one before it on its connection, and for every
    earlier message that brings its chunk to its host.
    """
    transfers = algorithm["transfers"]
    remote = transfers[transfers[:, 0] // ranks_per_host != transfers[:, 1] // ranks_per_host]
    remote = remote[np.argsort(remote[:, 2], kind="stable")]
    network = flowsim.Network()
    egress, ingress = (np.array([network.add_link(float(speed)) for speed in speeds]) for _ in range(2))
    source, target, rails = remote[:, 0], remote[:, 1], remote[:, 5]
    paths = np.stack([egress[nic_of[source, rails]], ingress[nic_of[target, rails]]], axis=1)
    last_on: dict[tuple[int, int, int], int] = {}
    arrivals: dict[tuple[int, int], list[int]] = {}
    flows = network.add_flows(paths, 1.0).tolist()
    for flow, (src, dst, _, chunk, _, rail) in zip(flows, remote.tolist(), strict=True):
        if (src, dst, rail) in last_on:
            network.add_dependency(last_on[src, dst, rail], flow)
        for before in arrivals.get((src // ranks_per_host, chunk), ()):
            network.add_dependency(before, flow)
        last_on[src, dst, rail] = flow
        arrivals.setdefault((dst // ranks_per_host, chunk), []).append(flow)
    return network.run().end
