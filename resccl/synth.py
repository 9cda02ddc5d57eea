"""A greedy synthesiser: AllGather and AllReduce for hosts of GPUs whose links have different speeds.

This is the greedy spreading of `resccl.synthesis` on a fixed pattern of connections, as in ResCCL's evaluation; slow
links choose first. For real machines use `resccl.synthesis.synthesise`.

Few connections, few thread blocks: a GPU sends to `fan_out` GPUs of its host and to the GPU of its number on the next
host; GPU g uses rail g modulo rails, so that GPUs share a NIC where there are fewer rails than GPUs.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from resccl.lang import Algorithm
from resccl.synthesis import greedy

_MAX_RANKS = 512


@dataclass(frozen=True)
class Shape:
    """`hosts` hosts of `gpus` GPUs; a chunk takes `local_time` inside a host, `network_time` on a rail (any unit)."""

    hosts: int
    gpus: int
    rails: int = 1
    fan_out: int = 1
    local_time: float = 1.0
    network_time: float = 6.0

    def __post_init__(self) -> None:
        if self.hosts < 1 or self.gpus < 1 or self.rails < 1 or not 1 <= self.hosts * self.gpus <= _MAX_RANKS:
            raise ValueError(
                f"{self.hosts} hosts x {self.gpus} GPUs, {self.rails} rails: at most {_MAX_RANKS} GPUs in all"
            )
        if self.fan_out < 1 or not self.local_time > 0 or not self.network_time > 0:
            raise ValueError("fan_out, local_time and network_time must be positive")


def all_gather(hosts: int, gpus: int, rails: int = 1, fan_out: int = 1, network_time: float = 6.0) -> Algorithm:
    """Synthesise an AllGather. `network_time` is a chunk's time between hosts, relative to its time inside a host."""
    shape = Shape(hosts, gpus, rails, fan_out, network_time=network_time)
    algorithm = Algorithm(f"synth_all_gather({hosts}x{gpus})", "AllGather", ranks=hosts * gpus)
    rows = _rows(spread(shape))
    if rows:
        algorithm.add_array(rows)
    return algorithm


def all_reduce(hosts: int, gpus: int, rails: int = 1, fan_out: int = 1, network_time: float = 6.0) -> Algorithm:
    """Synthesise an AllReduce: the AllGather backwards with reductions, then forwards."""
    shape = Shape(hosts, gpus, rails, fan_out, network_time=network_time)
    algorithm = Algorithm(f"synth_all_reduce({hosts}x{gpus})", "AllReduce", ranks=hosts * gpus)
    rows = _rows(spread(shape))
    if rows:
        last = max(row[2] for row in rows)
        with algorithm.phase("reduce") as phase:
            phase.add_array([(dst, src, last - step, chunk, 1, rail) for src, dst, step, chunk, _, rail in rows])
        with algorithm.phase("gather") as phase:
            phase.add_array(rows)
    return algorithm


def spread(shape: Shape) -> list[tuple[float, int, int, int, int]]:
    """Return (start, src, dst, chunk, rail) of transfers that bring each rank's chunk to all; rail -1 inside a host.

    Each rank receives each chunk once, so that the same backwards is a reduction.
    """
    ranks = range(shape.hosts * shape.gpus)
    ways = sorted(_ways(shape), key=lambda way: (-way[0].delay, way[0].src, way[0].dst))
    found = greedy.spread([way for way, _ in ways], ranks, [(rank // shape.gpus,) for rank in ranks])
    return [(start, ways[way][0].src, ways[way][0].dst, chunk, ways[way][1]) for start, way, chunk in found]


def _ways(shape: Shape) -> Iterator[tuple[greedy.Connection, int]]:
    """Yield the connections with their rails. Resources: a pair of ranks, egress and ingress of a rail."""
    pairs = (shape.hosts * shape.gpus) ** 2
    for rank in range(shape.hosts * shape.gpus):
        host, local = divmod(rank, shape.gpus)
        for distance in range(1, min(shape.fan_out, shape.gpus - 1) + 1):
            peer = host * shape.gpus + (local + distance) % shape.gpus
            pair = rank * shape.hosts * shape.gpus + peer
            yield greedy.Connection(rank, peer, ((pair, shape.local_time),), shape.local_time), -1
        if shape.hosts > 1:
            there, rail = (host + 1) % shape.hosts, local % shape.rails
            nics = (pairs + 2 * (host * shape.rails + rail), pairs + 2 * (there * shape.rails + rail) + 1)
            holds = tuple((nic, shape.network_time) for nic in nics)
            yield greedy.Connection(rank, there * shape.gpus + local, holds, shape.network_time, there), rail


def _rows(transfers: list[tuple[float, int, int, int, int]]) -> list[tuple[int, int, int, int, int, int]]:
    """Number the instants: what starts after an arrival has a larger step than what arrived."""
    step = {start: number for number, start in enumerate(sorted({start for start, *_ in transfers}))}
    return [(src, dst, step[start], chunk, 0, rail) for start, src, dst, chunk, rail in transfers]
