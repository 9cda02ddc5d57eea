"""NCCL's ring between hosts as the cost model sees it, and published results of nccl-tests for it.

None of these figures is an input of the model. They are all that a search found of healthy clusters whose NICs are
stated, and where the ring is certain or the message is too large for a tree.
"""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.gpu.references import CHANNELS, GIB, MIB, SIMPLE, Protocol, nccl_ring
from theseus_py.gpu_model import Gpus, Kernel

GBIT = 1e9 / 8
RINGS_OF_A_NIC = 2  # NCCL doubles the rings that its search finds


@dataclass(frozen=True)
class Cluster:
    """Equal hosts with NVLink."""

    name: str
    source: str
    hosts: int
    gpus: int  # of a host, as is the next
    nics: int
    nic_rate: float
    sm: int

    @property
    def ranks(self) -> int:
        return self.hosts * self.gpus

    @property
    def machine(self) -> Gpus:
        return Gpus(self.sm, nic_rate=self.nic_rate)

    @property
    def channels(self) -> int:
        return RINGS_OF_A_NIC * self.nics if self.hosts > 1 else CHANNELS

    def nccl(self, collective: str, size: int, protocol: Protocol = SIMPLE) -> Kernel:
        """Each ring leaves a host by one NIC, so one of a host's hops is between hosts."""
        ring = nccl_ring(size, protocol, self.ranks, self.channels, collective)
        if self.hosts == 1:
            return ring
        steps = []
        for step in ring.steps:
            far = step.times / self.gpus
            steps += [step._replace(times=step.times - far), step._replace(times=far, remote=True)]
        messages = sum(step.times for step in ring.steps if step.moves[0].sends) * self.channels
        return ring._replace(
            steps=steps,
            link_bytes=ring.link_bytes * (1 - 1 / self.gpus),
            nic_bytes=ring.link_bytes / self.nics,
            proxy_messages=2 * messages / self.nics,
        )


_A4 = Cluster("2 x 8 B200, 8 x 400G", "Google Cloud's guide to testing NCCL on A4", 2, 8, 8, 400 * GBIT, 100)
_DGX1 = Cluster("2 x 8 V100, 2 x 100G", "NVIDIA/deepops, roce-perf-k8s.md", 2, 8, 2, 100 * GBIT, 70)
_DGX = Cluster("4 x 8 A100, 8 x 200G", "NVIDIA/deepops, slurm-perf-cluster.md", 4, 8, 8, 200 * GBIT, 80)
_P4D = Cluster("2 x 8 A100, 4 x 100G EFA", "aws-samples/aws-efa-eks", 2, 8, 4, 100 * GBIT, 80)
_KESTREL = Cluster("16 x 4 H100, 2 x 200G", "NatLabRockies/ESIFHPC4", 16, 4, 2, 200 * GBIT, 90)
_A3 = Cluster("2 x 8 H100, 8 x 200G TCPXO", "dstackai/dstack, a3mega-clusters", 2, 8, 8, 200 * GBIT, 90)

#: The cluster, the collective, its bytes, and the bus bandwidth in GB/s.
PUBLISHED = [
    (_A4, "AllGather", 16 * GIB, 377.38),
    (_A4, "AllGather", 64 * MIB, 276.44),
    (_DGX1, "AllReduce", 2 * GIB, 22.92),
    (_DGX1, "AllReduce", 64 * MIB, 22.13),
    (_DGX, "AllReduce", 4 * GIB, 191.05),
    (_P4D, "AllReduce", GIB, 32.71),
    (_P4D, "AllReduce", 64 * MIB, 22.60),
    (_KESTREL, "AllReduce", 4 * GIB, 45.72),
    (_KESTREL, "AllGather", 64 * MIB, 41.61),
    (_KESTREL, "AllGather", 16 * MIB, 16.04),
    (_A3, "AllGather", 8 * GIB, 188.29),
    (_A3, "AllGather", 64 * MIB, 83.24),
]
