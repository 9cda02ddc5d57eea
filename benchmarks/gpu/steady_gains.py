"""The Theseus paper's gains over NCCL in stable conditions, modelled for our plans on its testbed.

Its "2 MB per GPU" is taken as what a GPU contributes or keeps, the count of NCCL's call. The gain is also shown for a
whole buffer of 2 MiB. NCCL gets the shorter of two times: that of our model, and its own estimate.
"""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.gpu import nccl_calls
from benchmarks.gpu.host_references import GBIT, Cluster
from benchmarks.gpu.references import MIB, Protocol
from benchmarks.harness import Result, table
from theseus_py import gpu_model

BLOCK = 2 * MIB
COLLECTIVES = ("AllGather", "Broadcast", "ReduceScatter")
#: By hosts and GPUs of each, for these collectives.
PAPER = {(1, 2): (1.51, 1.22, 1.61), (2, 8): (1.47, 1.13, 1.16), (4, 8): (1.23, 1.12, 1.33)}


def testbed(hosts: int, gpus: int) -> Cluster:
    """Return a part of the paper's cluster: A100, with a port of 100 Gbit/s for each."""
    return Cluster(f"{hosts} x {gpus}", "", hosts, gpus, gpus, 100 * GBIT, 80)


def size_of(collective: str, cluster: Cluster) -> int:
    """Return the bytes of the call's larger buffer."""
    return BLOCK if collective == "Broadcast" else BLOCK * cluster.ranks


class Comparison(NamedTuple):
    """One call on both libraries."""

    ours: gpu_model.Prediction
    protocol: Protocol
    theirs: nccl_calls.Call
    their_estimate: float

    @staticmethod
    def of(cluster: Cluster, collective: str, size: int) -> Comparison:
        protocol = nccl_calls.chosen_protocol(cluster, collective, size)
        return Comparison(
            gpu_model.predict(collective, size, cluster.ranks, cluster.machine, hosts=cluster.hosts),
            protocol,
            nccl_calls.modelled(cluster, collective, size, protocol),
            nccl_calls.own_estimate(cluster, collective, size, protocol),
        )

    @property
    def gain(self) -> float:
        return min(self.theirs.seconds, self.their_estimate) / self.ours.time.seconds

    def counts(self) -> list[str]:
        """Return the cells of our plan and of NCCL's."""
        cells = []
        for name, call in ((self.ours.algorithm, self.ours), (f"ring, {self.protocol.name}", self.theirs)):
            cells += [name, f"{call.remote_hops} + {call.hops - call.remote_hops}", f"{fences_of(call.kernel):.0f}"]
        return cells

    def times(self) -> list[str]:
        """Return the cells of the times, in microseconds."""
        on_links = self.ours.time.link_seconds * self.ours.kernel.batches
        seconds = (on_links, self.ours.time.seconds, self.theirs.seconds, self.their_estimate)
        return [f"{each * 1e6:.1f}" for each in seconds]


def fences_of(kernel: gpu_model.Kernel) -> float:
    """Return the system fences of one thread block."""
    code = kernel.code
    return kernel.batches * sum(
        step.times * (code.send_fences if any(move.sends for move in step.moves) else code.receive_fences)
        for step in kernel.steps
    )


def compare() -> list[Result]:
    """Print the counts and the modelled times of the paper's nine calls."""
    counts, times, results = [], [], []
    for shape, gains in PAPER.items():
        cluster = testbed(*shape)
        for collective, published in zip(COLLECTIVES, gains, strict=True):
            name = f"{cluster.name} {collective}"
            found, small = (Comparison.of(cluster, collective, size) for size in (size_of(collective, cluster), BLOCK))
            counts.append([name, *found.counts()])
            times.append([name, *found.times(), *(f"{each:.2f}" for each in (found.gain, published, small.gain))])
            results.append(Result(f"modelled gain, {name}", found.gain, published, "x NCCL", at_least=True))
    each = ["hops: network + NVLink", "fences of a TB"]
    print(table(["A100, 100G, 2 MiB a GPU", "our plan", *each, "NCCL's", *each], counts) + "\n")
    headers = ["modelled us", "our links alone", "ours", "NCCL", "its own estimate", "gain", "paper", "2 MiB in all"]
    print(table(headers, times) + "\n")
    return results
