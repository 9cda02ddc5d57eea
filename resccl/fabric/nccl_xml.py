"""NCCL's and RCCL's topology XML: full dumps (NCCL_TOPO_DUMP_FILE), and the hints that clouds ship (NCCL_TOPO_FILE)."""

from __future__ import annotations

import re
from collections import defaultdict

from resccl.fabric import pci, speeds
from resccl.fabric.host import MAX_HOST_RANKS, Host, HostBuilder, Node, NodeKind
from resccl.formats.common import FormatError, shortened
from resccl.formats.xml_tree import Element, read_xml

_MAX_DEPTH = 32
_MAX_DEVICES = 4096
_MAX_CPUS = 64
_MAX_MBIT = 10_000_000
_CHILDREN = {
    "system": ("cpu",),
    "cpu": ("pci", "nic"),
    "pci": ("pci", "gpu", "nic"),
    "gpu": ("nvlink", "xgmi"),
    "nic": ("net",),
}
_KNOWN = {"system", *(tag for tags in _CHILDREN.values() for tag in tags)}


def read_nccl_xml(data: bytes, name: str) -> Host:
    """Return the host that the XML describes. FormatError names `name` and the line."""
    return _Reader(name).read(read_xml(data, name, _MAX_DEPTH))


class _Reader:
    def __init__(self, name: str) -> None:
        self.name = name
        self.builder = HostBuilder()
        self.buses: dict[str, int] = {}  # the line of each
        self.gpus: dict[str, tuple[int, Element, Element | None]] = {}  # by bus id: node, <pci>, <gpu>
        self.ports: set[str] = set()

    def refuse(self, element: Element, why: str) -> FormatError:
        return FormatError(f"{self.name}, line {element.line}: {why}")

    def number(self, element: Element, key: str, base: int = 10) -> int | None:
        text = element.attributes.get(key, "").strip()
        if not text:
            return None
        if not re.fullmatch(r"(0[xX])?[0-9a-fA-F]{1,16}" if base == 16 else r"-?[0-9]{1,18}", text):
            raise self.refuse(element, f'{key}="{shortened(text)}" of <{element.tag}> is not a number')
        return int(text, base)

    def children(self, element: Element) -> list[Element]:
        """Return the known children. New releases of NCCL add elements, so unknown ones are only noted."""
        for child in element.children:
            if child.tag not in _KNOWN:
                self.builder.note(f"<{shortened(child.tag)}> elements are ignored")
            elif child.tag not in _CHILDREN[element.tag]:
                raise self.refuse(child, f"<{child.tag}> cannot be inside <{element.tag}>")
        return [child for child in element.children if child.tag in _KNOWN]

    def read(self, root: Element) -> Host:
        if root.tag != "system":
            raise self.refuse(root, f"NCCL's topology begins with <system>, not <{shortened(root.tag)}>")
        if (version := self.number(root, "version")) not in (None, 1, 2):
            raise self.refuse(root, f"it is of version {version}, and this release reads versions 1 and 2")
        cpus = self.children(root)
        if not 1 <= len(cpus) <= _MAX_CPUS:
            raise self.refuse(root, f"<system> needs 1 to {_MAX_CPUS} <cpu> elements, and has {len(cpus)}")
        hashes = [cpu for cpu in cpus if "host_hash" in cpu.attributes]
        for cpu in hashes:
            if cpu.attributes["host_hash"] != hashes[0].attributes["host_hash"]:
                raise self.refuse(cpu, "a second host begins here; keep one, and list the hosts in a cluster file")
        for place, cpu in enumerate(cpus):
            numa = self.number(cpu, "numaid")
            node = self.builder.add_cpu(f"CPU {place if numa is None or numa < 0 else numa}")
            self.read_below(cpu, node)
        if not self.gpus:
            self.builder.note("no GPU is listed, so ranks are processes")
            return self.builder.with_processes(1)
        if not self.join_gpus():
            devices = {node: self.number(slot, "device", 16) for node, slot, _ in self.gpus.values()}
            if any(gpu is None for _, _, gpu in self.gpus.values()):  # a <gpu> without links has none
                pci.infer_nvswitch(self.builder, devices)
        return self.builder.with_gpus([self.gpus[bus][0] for bus in self.gpu_order()])

    def gpu_order(self) -> list[str]:
        for key in ("rank", "dev"):
            numbers = {bus: gpu and self.number(gpu, key) for bus, (_, _, gpu) in self.gpus.items()}
            if None not in numbers.values() and len(set(numbers.values())) == len(numbers):
                return sorted(numbers, key=lambda bus: numbers[bus] or 0)
        return sorted(self.gpus)

    def read_below(self, element: Element, node: int) -> None:
        for child in self.children(element):
            if child.tag == "pci":
                self.read_pci(child, node)
            elif child.tag == "nic":
                self.read_nic(child, node)

    def read_pci(self, element: Element, parent: int) -> None:
        bus = element.attributes.get("busid", "").strip().lower()
        if not re.fullmatch(r"[0-9a-f]{1,8}:[0-9a-f]{1,2}:[0-9a-f]{1,2}\.[0-9a-f]{1,2}", bus):
            raise self.refuse(element, f'<pci> needs a busid such as 0000:3b:00.0, not "{shortened(bus)}"')
        kind = self.kind_of(element)
        if bus in self.buses and kind != "pcie":
            raise self.refuse(element, f"the device {bus} is already in line {self.buses[bus]}")
        self.buses[bus] = element.line
        if len(self.builder.nodes) > _MAX_DEVICES or len(self.gpus) >= MAX_HOST_RANKS:
            raise self.refuse(element, f"a host has at most {_MAX_DEVICES} devices and {MAX_HOST_RANKS} GPUs")
        if kind is None:
            return
        speed = speeds.pcie_speed(element.attributes.get("link_speed", ""), element.attributes.get("link_width", ""))
        node = self.builder.add_device(Node(kind, f"{'NIC' if kind == 'nic' else 'PCIe'} {bus}", bus), parent, speed)
        gpus = [child for child in element.children if child.tag == "gpu"]
        if kind == "gpu":
            if len(element.children) > 1 and (others := self.children(element)[1:]):
                raise self.refuse(others[0], f"the GPU {bus} has a second device inside it")
            self.gpus[bus] = (node, element, gpus[0] if gpus else None)
            return
        ports = len(self.builder.nics)
        self.read_below(element, node)
        if kind == "nic" and len(self.builder.nics) == ports:
            self.add_port(element, bus, node, None)

    def kind_of(self, element: Element) -> NodeKind | None:
        tags = {child.tag for child in element.children}
        by_child: dict[str, NodeKind] = {"gpu": "gpu", "pci": "pcie", "nic": "nic"}
        for tag, kind in by_child.items():
            if tag in tags:
                return kind
        pci_class = self.number(element, "class", 16)
        if pci_class is None:
            self.builder.note("devices without a class are taken for GPUs")
            return "gpu"
        return pci.kind_of(pci_class, self.number(element, "vendor", 16))

    def read_nic(self, element: Element, card: int) -> None:
        for net in self.children(element):
            name = shortened(net.attributes.get("name") or f"NIC {len(self.builder.nics)}", 40)
            mbit = self.number(net, "speed") or 0
            if mbit > _MAX_MBIT:
                self.builder.note(f"a NIC's speed of {mbit} Mbit/s is not believed")
            if name not in self.ports:  # CollNet lists a port again
                self.add_port(net, name, card, mbit * 1e6 / 8 if 0 < mbit <= _MAX_MBIT else None)

    def add_port(self, element: Element, name: str, card: int, speed: float | None) -> None:
        self.ports.add(name)
        try:
            self.builder.add_port(name, card, speed)
        except ValueError as error:
            raise self.refuse(element, str(error)) from None

    def join_gpus(self) -> bool:
        """Add NVLinks and xGMI links, and return whether there are any."""
        before = len(self.builder.links)
        direct: dict[tuple[int, int], dict[int, float]] = defaultdict(lambda: defaultdict(float))
        tags: dict[tuple[int, int], str] = {}
        for bus, (node, _, gpu) in self.gpus.items():
            switched = 0.0
            for link in self.children(gpu) if gpu is not None else ():
                assert gpu is not None
                speed = self.speed_of(gpu, link)
                target = link.attributes.get("target", "").strip().lower()
                if not target:
                    raise self.refuse(link, f"<{link.tag}> has no target")
                if target in self.gpus and target != bus:
                    pair = (min(node, self.gpus[target][0]), max(node, self.gpus[target][0]))
                    direct[pair][node] += speed
                    tags[pair] = link.tag
                elif self.number(link, "tclass", 16) == pci.NVSWITCH_CLASS or target.startswith("fffffff"):
                    switched += speed
                else:
                    self.builder.note(f"<{link.tag}> links that lead to no other listed GPU or switch are ignored")
            if switched:
                self.builder.join_switch(node, switched)
        for pair, by_end in direct.items():
            if speed := min(by_end.values()):
                self.builder.join_gpus(*pair, "xgmi" if tags[pair] == "xgmi" else "nvlink", speed)
        return len(self.builder.links) > before

    def speed_of(self, gpu: Element, link: Element) -> float:
        count = self.number(link, "count")
        if count is None or not 0 <= count <= 1024:
            raise self.refuse(link, f"<{link.tag}> needs a count of 0 to 1024 links")
        if link.tag == "xgmi":
            return count * speeds.xgmi_speed(gpu.attributes.get("gcn", ""))
        return count * speeds.nvlink_speed(self.number(gpu, "sm") or 0)
