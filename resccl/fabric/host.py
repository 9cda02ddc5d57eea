"""One host as a graph: ranks, switches, CPUs and NICs, and the links between them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import combinations
from typing import Literal

from resccl.fabric import speeds
from resccl.fabric.speeds import LinkKind

NodeKind = Literal["gpu", "process", "nvswitch", "pcie", "cpu", "nic", "port"]

MAX_HOST_RANKS = 256
MAX_NICS = 256
GPU_LINKS = ("nvlink", "xgmi")
_FORWARDING = ("nvswitch", "pcie", "cpu", "nic")


@dataclass(frozen=True)
class Node:
    """A device. A `nic` is a card, and a `port` is what programs name: `eth0`, `mlx5_0`."""

    kind: NodeKind
    name: str
    bus: str = ""  # PCI address


@dataclass(frozen=True)
class Link:
    """Joins two nodes with `speed` bytes a second in each direction. `assumed`: the source did not state the speed."""

    a: int
    b: int
    kind: LinkKind
    speed: float
    assumed: bool = False


@dataclass(frozen=True)
class Nic:
    """A port, and the speed of its cable."""

    node: int
    speed: float
    assumed: bool = False


@dataclass(frozen=True)
class Host:
    """`ranks[i]` is the node of local rank i. With `own_nics` a rank's rails are its near NICs, else all NICs.

    A path is a tuple of directed links: 2 * i leads from `links[i].a` to `links[i].b`, and 2 * i + 1 back.
    """

    nodes: tuple[Node, ...]
    links: tuple[Link, ...]
    ranks: tuple[int, ...]
    nics: tuple[Nic, ...]
    own_nics: bool = False
    notes: tuple[str, ...] = field(default=(), compare=False)

    @property
    def has_gpus(self) -> bool:
        return self.nodes[self.ranks[0]].kind == "gpu"

    def ends(self, directed: int) -> tuple[int, int]:
        """Return the nodes that a directed link leads from and to."""
        link = self.links[directed // 2]
        return (link.b, link.a) if directed % 2 else (link.a, link.b)

    def path(self, src: int, dst: int) -> tuple[int, ...]:
        """Return the path between two local ranks: NVLink or xGMI where it joins them, else PCIe or memory."""
        if src > dst:
            return backwards(self.path(dst, src))
        return self._gpu_paths[src].get(self.ranks[dst]) or self._bus_paths[src][self.ranks[dst]]

    def path_to_nic(self, rank: int, nic: int) -> tuple[int, ...]:
        """Return the path from a local rank to a port."""
        return self._bus_paths[rank][self.nics[nic].node]

    @cached_property
    def neighbours(self) -> tuple[tuple[int, int], ...]:
        """The pairs of local ranks that should send to each other; the others are better served by relays on NVLink."""
        pairs = list(combinations(range(len(self.ranks)), 2))
        joined = {(a, b) for a, b in pairs if self.ranks[b] in self._gpu_paths[a]}
        island = {rank: group[0] for group in components(range(len(self.ranks)), joined) for rank in group}
        return tuple((a, b) for a, b in pairs if (a, b) in joined or island[a] != island[b])

    @cached_property
    def near_nics(self) -> tuple[tuple[int, ...], ...]:
        """The NICs nearest to each local rank. Ranks that are equally near to the same NICs divide them.

        A NIC with less than a quarter of the fastest one's speed is taken for a management port, and is near to none.
        """
        fastest = max((self.nic_speed(nic) for nic in range(len(self.nics))), default=0.0)
        usable = [nic for nic in range(len(self.nics)) if self.nic_speed(nic) >= fastest / 4]
        sharers: dict[tuple[int, ...], list[int]] = {}
        for rank in range(len(self.ranks)):
            distances = [self._distance(rank, nic) for nic in usable]
            nearest = tuple(nic for nic, each in zip(usable, distances, strict=True) if each == min(distances))
            sharers.setdefault(nearest, []).append(rank)
        near: dict[int, tuple[int, ...]] = {}
        for nics, ranks in sharers.items():
            for place, rank in enumerate(ranks):
                first = place * len(nics) // len(ranks)
                near[rank] = nics[first : first + max(1, len(nics) // len(ranks))]
        return tuple(near[rank] for rank in range(len(self.ranks)))

    def rails_of(self, rank: int) -> Sequence[int]:
        """Return the NIC of each rail of a local rank."""
        return self.near_nics[rank] if self.own_nics else range(len(self.nics))

    def nic_speed(self, nic: int) -> float:
        """Return the speed of a NIC's cable, or of its slot if that is slower."""
        slot = self.links[self.path_to_nic(0, nic)[-1] // 2]
        return min(self.nics[nic].speed, slot.speed)

    def with_ranks(self, count: int) -> Host:
        """Return the host with `count` ranks: its first GPUs, or processes that are dealt to its CPUs in blocks."""
        if self.has_gpus:
            if not 1 <= count <= len(self.ranks):
                raise ValueError(f"a host with {len(self.ranks)} GPUs cannot have {count} ranks")
            return replace(self, ranks=self.ranks[:count])
        first = self.ranks[0]  # processes are the last nodes
        links = [link for link in self.links if link.kind != "memory"]
        builder = HostBuilder(list(self.nodes[:first]), links, list(self.nics), list(self.notes))
        return builder.with_processes(count, self.links[-1].speed, self.links[-1].assumed, own_nics=self.own_nics)

    def _distance(self, rank: int, nic: int) -> tuple[int, int]:
        """CPUs on the way, and below a CPU the switches; how deep a NIC lies under a CPU makes no difference."""
        kinds = [self.nodes[self.ends(each)[1]].kind for each in self.path_to_nic(rank, nic)]
        return kinds.count("cpu"), 0 if "cpu" in kinds else kinds.count("pcie")

    @cached_property
    def _gpu_paths(self) -> list[dict[int, tuple[int, ...]]]:
        return self._paths(over_gpu_links=True)

    @cached_property
    def _bus_paths(self) -> list[dict[int, tuple[int, ...]]]:
        return self._paths(over_gpu_links=False)

    def _paths(self, over_gpu_links: bool) -> list[dict[int, tuple[int, ...]]]:
        """Return the shortest paths from each rank to the nodes that it reaches. Ranks and ports forward nothing."""
        leaving: list[list[int]] = [[] for _ in self.nodes]
        for directed in range(2 * len(self.links)):
            if (self.links[directed // 2].kind in GPU_LINKS) == over_gpu_links:
                leaving[self.ends(directed)[0]].append(directed)
        found = []
        for start in self.ranks:
            paths: dict[int, tuple[int, ...]] = {start: ()}
            queue = deque([start])
            while queue:
                node = queue.popleft()
                for directed in leaving[node]:
                    if (there := self.ends(directed)[1]) not in paths:
                        paths[there] = (*paths[node], directed)
                        if self.nodes[there].kind in _FORWARDING:
                            queue.append(there)
            found.append(paths)
        return found


def components(members: Iterable[int], pairs: Iterable[tuple[int, int]]) -> list[list[int]]:
    """Return the groups that the pairs connect, in the order of `members`. Pairs with a non-member are ignored."""
    group = {member: [member] for member in members}
    for a, b in pairs:
        if a in group and b in group and group[a] is not group[b]:
            group[a] += group[b]
            group.update(dict.fromkeys(group[b], group[a]))
    return [sorted(each) for each in {id(each): each for each in group.values()}.values()]


def backwards(path: Sequence[int]) -> tuple[int, ...]:
    """Return the same path in the other direction."""
    return tuple(directed ^ 1 for directed in reversed(path))


@dataclass
class HostBuilder:
    """What the readers fill. Every device hangs below a CPU, and CPUs are joined pair by pair."""

    nodes: list[Node] = field(default_factory=list)
    links: list[Link] = field(default_factory=list)
    nics: list[Nic] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def note(self, text: str) -> None:
        """Record what was assumed or left out."""
        if text not in self.notes:
            self.notes.append(text)

    def of_kind(self, kind: NodeKind) -> list[int]:
        return [number for number, node in enumerate(self.nodes) if node.kind == kind]

    def add_cpu(self, name: str) -> int:
        """Add a NUMA node."""
        self.links += [Link(other, len(self.nodes), "cpu", speeds.BETWEEN_CPUS, True) for other in self.of_kind("cpu")]
        self.nodes.append(Node("cpu", name))
        return len(self.nodes) - 1

    def add_device(self, node: Node, parent: int, speed: float | None = None) -> int:
        """Add a device on PCIe; `speed` None is unknown."""
        self.links.append(Link(parent, len(self.nodes), "pcie", speed or speeds.PCIE, speed is None))
        self.nodes.append(node)
        return len(self.nodes) - 1

    def add_port(self, name: str, card: int, speed: float | None) -> None:
        """Add a port to a NIC, or to a CPU if it is on no bus; `speed` None is unknown."""
        if len(self.nics) >= MAX_NICS:
            raise ValueError(f"a host has at most {MAX_NICS} NICs")
        slot = next((link for link in self.links if link.b == card and link.kind == "pcie"), None)
        node = self.add_device(Node("port", name, self.nodes[card].bus), card)
        if slot is not None:
            self.links[-1] = replace(slot, a=card, b=node)
        self.nics.append(Nic(node, speed or speeds.NIC, speed is None))

    def join_gpus(self, a: int, b: int, kind: LinkKind, speed: float, assumed: bool = True) -> None:
        """Add a direct link between two GPUs."""
        self.links.append(Link(a, b, kind, speed, assumed))

    def join_switch(self, gpu: int, speed: float, assumed: bool = True, name: str = "NVSwitch") -> None:
        """Join a GPU to an NVSwitch. A board's switches are one node, because GPUs stripe over all of them."""
        switch = Node("nvswitch", name)
        if switch not in self.nodes:
            self.nodes.append(switch)
        self.links.append(Link(gpu, self.nodes.index(switch), "nvlink", speed, assumed))

    def with_gpus(self, gpus: Sequence[int]) -> Host:
        """Return the host whose ranks are these GPUs, each with its near NICs."""
        if len(gpus) > MAX_HOST_RANKS:
            raise ValueError(f"a host has at most {MAX_HOST_RANKS} GPUs, not {len(gpus)}")
        for number, gpu in enumerate(gpus):
            self.nodes[gpu] = replace(self.nodes[gpu], name=f"GPU {number}")
        return self._host(gpus, own_nics=True)

    def with_processes(
        self, count: int, speed: float = speeds.SHARED_MEMORY, assumed: bool = True, own_nics: bool = False
    ) -> Host:
        """Return the host whose ranks are `count` processes that exchange data through shared memory."""
        if not 1 <= count <= MAX_HOST_RANKS:
            raise ValueError(f"a host has 1 to {MAX_HOST_RANKS} ranks, not {count}")
        cpus, first = self.of_kind("cpu"), len(self.nodes)
        for rank in range(count):
            self.links.append(Link(cpus[rank * len(cpus) // count], first + rank, "memory", speed, assumed))
            self.nodes.append(Node("process", f"process {rank}"))
        return self._host(range(first, first + count), own_nics)

    def _host(self, ranks: Sequence[int], own_nics: bool) -> Host:
        return Host(tuple(self.nodes), tuple(self.links), tuple(ranks), tuple(self.nics), own_nics, tuple(self.notes))


def with_a_nic(host: Host) -> Host:
    """Return the host itself if it has a NIC, and else with an assumed one."""
    if host.nics:
        return host
    kept = len(host.nodes) if host.has_gpus else host.ranks[0]
    links = [link for link in host.links if link.kind != "memory"]
    builder = HostBuilder(list(host.nodes[:kept]), links, [], list(host.notes))
    builder.add_port("NIC 0", builder.of_kind("cpu")[0], None)
    builder.note("no NIC is listed, so one is assumed")
    return builder.with_gpus(host.ranks) if host.has_gpus else builder.with_processes(len(host.ranks))
