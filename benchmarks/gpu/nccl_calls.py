"""What NCCL would run for an AllGather, a ReduceScatter or a Broadcast on hosts of several A100, and how long it takes.

It has only the ring for these, and takes the protocol that its own estimate finds fastest. The rules and figures of
that estimate are those of src/graph/tuning.cc and search.cc in 2.30.7, for Intel's processors and NICs of 100 Gbit/s.
"""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.gpu.host_references import Cluster
from benchmarks.gpu.references import LL, LL128, SIMPLE, Protocol
from theseus_py.gpu_model import Kernel, Move, Step, kernel_time

_NVLINK_RATE, _NIC_RATE = 240e9, 12e9  # as its search for rings finds them
_MOST_LL_RATE = (87.7e9, 39e9, 20.4e9)  # on one host, two, and more
_PROXY_SECONDS = {LL: 1e-6, LL128: 1e-6, SIMPLE: 3e-6}
_LINE = 128


class Call(NamedTuple):
    """The modelled call. `hops` and `remote_hops` are as in gpu_model.Prediction."""

    kernel: Kernel
    seconds: float
    hops: int
    remote_hops: int


def own_estimate(cluster: Cluster, collective: str, size: int, protocol: Protocol) -> float:
    """Return the seconds that NCCL expects."""
    hosts, ranks = cluster.hosts, cluster.ranks
    rate = _NVLINK_RATE if hosts == 1 else cluster.nics * _NIC_RATE
    rate = {LL: min(rate / 2, _MOST_LL_RATE[min(hosts, 3) - 1]), LL128: 0.92 * rate, SIMPLE: rate}[protocol]
    if collective == "Broadcast":
        return protocol.base + (protocol.near_hop if hosts == 1 else ranks * protocol.far_hop) + size / rate
    near_hop = protocol.near_hop if hosts == 1 else max(protocol.near_hop, _PROXY_SECONDS[protocol])
    latency = protocol.base + (ranks - hosts) * near_hop + (hosts - 1) * protocol.far_hop
    return latency + size * (ranks - 1) / ranks / rate


def chosen_protocol(cluster: Cluster, collective: str, size: int) -> Protocol:
    """Return the protocol that NCCL takes."""
    return min((LL, LL128, SIMPLE), key=lambda protocol: own_estimate(cluster, collective, size, protocol))


def modelled(cluster: Cluster, collective: str, size: int, protocol: Protocol) -> Call:
    """Apply our cost model to the call. A hop between hosts takes the protocol's own latency."""
    # A chunk that starts in the middle of a host's part of the ring comes back to that host.
    remote_hops = cluster.hosts if cluster.hosts > 1 else 0
    if collective == "Broadcast":
        kernel = _chain(cluster, size, protocol, remote_hops)
        # The proxy sends only whole chunks, and at these sizes a channel has one.
        on_a_nic = Kernel(protocol.code, [], nic_bytes=size * protocol.padding / cluster.nics)
        between_hosts = remote_hops * (protocol.far_hop + kernel_time(on_a_nic, cluster.machine).link_seconds)
    else:
        kernel = cluster.nccl(collective, size, protocol)
        between_hosts = protocol.far_hop * sum(step.times for step in kernel.steps if step.awaits and step.remote)
        kernel = kernel._replace(steps=[step._replace(awaits=step.awaits and not step.remote) for step in kernel.steps])
    return Call(kernel, kernel_time(kernel, cluster.machine).seconds + between_hosts, cluster.ranks - 1, remote_hops)


def _chain(cluster: Cluster, size: int, protocol: Protocol, remote_hops: int) -> Kernel:
    """Return the steps inside hosts on the way from the root to the last rank.

    With flags in its lines, a GPU passes each on as it arrives, so a host adds only one whole step.
    """
    chunk, near_hops = size * protocol.padding / cluster.channels, cluster.ranks - 1 - remote_hops
    forward = Move(chunk, slots=1, copies=1, sends=1)
    if protocol is SIMPLE:
        whole = near_hops
        steps = [Step([forward], awaits=True, times=whole), Step([forward._replace(sends=0)])]
    else:
        whole = cluster.hosts
        steps = [Step([forward], times=whole), Step([forward._replace(size=_LINE)], awaits=True, times=near_hops)]
    return Kernel(protocol.code, steps, blocks=cluster.channels, link_bytes=whole * chunk * cluster.channels)
