"""The cluster file: hosts, leaves and spines in TOML. docs/guides/topology.md describes its keys."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Annotated, TypeVar

import msgspec

from resccl.fabric import speeds
from resccl.fabric.host import GPU_LINKS, MAX_HOST_RANKS, MAX_NICS, Host, HostBuilder, Node
from resccl.fabric.model import MAX_RANKS, Fabric, Network
from resccl.formats.common import FormatError, shortened
from theseus_common.files import parse_toml
from theseus_common.units import parse_rate

VERSION = 1
_MAX_SWITCHES = 4096
_Shape = TypeVar("_Shape")
_Ranks = Annotated[int, msgspec.Meta(ge=1, le=MAX_HOST_RANKS)]
_Switches = Annotated[int, msgspec.Meta(ge=1, le=_MAX_SWITCHES)]


class _Hosts(msgspec.Struct, forbid_unknown_fields=True):
    count: Annotated[int, msgspec.Meta(ge=1, le=MAX_RANKS)] = 1
    file: str | None = None
    gpus: _Ranks | None = None
    ranks: _Ranks | None = None
    nvswitch: str | None = None
    links: list[tuple[int, int, str]] = []
    pcie: str | None = None
    memory: str | None = None
    nics: Annotated[int, msgspec.Meta(ge=1, le=MAX_NICS)] | None = None
    nic_speed: str | None = None
    own_nics: bool | None = None


class _Network(msgspec.Struct, forbid_unknown_fields=True):
    leaves: _Switches | None = None
    spines: _Switches = 1
    trunk: str | None = None
    latency_us: Annotated[float, msgspec.Meta(ge=0, le=1e7)] | None = None
    leaf_of_host: list[Annotated[int, msgspec.Meta(ge=0, lt=_MAX_SWITCHES)]] | None = None


class _File(msgspec.Struct, forbid_unknown_fields=True):
    version: int
    hosts: Annotated[list[_Hosts], msgspec.Meta(min_length=1)]
    host_of_rank: list[int] | None = None
    network: _Network = msgspec.field(default_factory=_Network)


class _Version(msgspec.Struct):
    version: int = VERSION


class _Wrong(ValueError):
    """A mistake at a key such as `hosts[1].nics`."""

    def __init__(self, key: str, why: str) -> None:
        super().__init__(why)
        self.key = key


def read_cluster_file(text: str, name: str, read_host: Callable[[str], Host]) -> Fabric:
    """Return the fabric of a cluster file; `read_host` reads the files that it names. FormatError names the line."""
    try:
        if (version := _parse(text, _Version).version) != VERSION:
            raise _Wrong("version", f"it is of version {version}, and this release reads version {VERSION}")
        return _fabric(_parse(text, _File), read_host)
    except _Wrong as error:
        raise FormatError(f"{name}, line {_line_of(text, error.key)}: {error}") from None
    except ValueError as error:
        raise FormatError(f"{name}: {error}") from None


def _parse(text: str, shape: type[_Shape]) -> _Shape:
    try:
        return parse_toml(text, shape)
    except msgspec.ValidationError as error:
        why, _, path = str(error).partition(" - at `$.")
        key = path.rstrip("`")
        if unknown := re.search(r"unknown field `(.*)`", why):
            keys = {"": _File, "network": _Network}.get(key, _Hosts).__struct_fields__
            why = f"there is no key `{shortened(unknown[1], 40)}` here; there are {', '.join(keys)}"
            raise _Wrong(f"{key}.{unknown[1]}".lstrip("."), why) from None
        if missing := re.search(r"missing required field `(.*)`", why):
            example = f"version = {VERSION}" if missing[1] == "version" else "[[hosts]]"
            raise _Wrong(key, f"a cluster file needs `{example}`") from None
        hint = '; a speed is a string such as "200Gbit"' if "`str" in why.partition("got")[0] else ""
        raise _Wrong(key, f"{key}: {why[0].lower()}{why[1:].replace(' | null', '')}{hint}") from None


def _line_of(text: str, key: str) -> int:
    """Return the line that sets a key; else that of its table, or 1."""
    found = re.match(r"(hosts|network)?(?:\[(\d+)\])?\.?([^.\[]*)", key)
    assert found is not None
    table, index, field = found[1] or "", int(found[2] or 0), found[3]
    best, inside, seen = 1, not table, 0
    for number, line in enumerate(re.split(r"\r\n|\r|\n", text), 1):
        if header := re.match(r"\s*\[\[?\s*([A-Za-z_][\w.-]*)\s*\]", line):
            if not table and header[1] == field:
                return number
            inside = header[1] == table and seen == index
            seen += header[1] == table
            best = number if inside else best
        elif inside and field and re.match(rf"""\s*["']?{re.escape(field)}["']?\s*[=.]""", line):
            return number
        elif table and best == 1 and re.match(rf"\s*{table}\s*[=.]", line):
            best = number
    return best


@contextmanager
def _at(key: str) -> Iterator[None]:
    try:
        yield
    except _Wrong:
        raise
    except OSError as error:
        raise _Wrong(key, f"{error.filename}: {error.strerror}") from None
    except ValueError as error:
        raise _Wrong(key, str(error)) from None


def _speed(text: str | None, key: str) -> float | None:
    """Return bytes a second. A bare number is refused, because it could be bits or bytes."""
    if text is None:
        return None
    with _at(key):
        bits = parse_rate(text) if re.search(r"[bB]", text) else None
        if bits is None or not 1e3 <= bits <= 1e15:
            raise ValueError(f"'{shortened(text, 40)}' is no speed from 1kbit to 1000Tbit, such as 200Gbit or 25GB")
        return bits / 8


def _fabric(file: _File, read_host: Callable[[str], Host]) -> Fabric:
    hosts: list[Host] = []
    ranks = 0
    for number, entry in enumerate(file.hosts):
        host = _host(entry, f"hosts[{number}]", read_host)
        if (ranks := ranks + entry.count * len(host.ranks)) > MAX_RANKS:
            raise _Wrong(f"hosts[{number}].count", f"a fabric has at most {MAX_RANKS} ranks")
        hosts += [host] * entry.count
    fabric = Fabric.of(hosts, _network(file.network, len(hosts)))
    if file.host_of_rank is None:
        return fabric
    with _at("host_of_rank"):
        return replace(fabric, host_of_rank=tuple(file.host_of_rank), stated="ranks")


def _network(entry: _Network, hosts: int) -> Network:
    leaves = entry.leaf_of_host
    if leaves is None:
        leaves = [host % (entry.leaves or 1) for host in range(hosts)]
    elif len(leaves) != hosts:
        raise _Wrong("network.leaf_of_host", f"it has {len(leaves)} entries, and there are {hosts} hosts")
    elif entry.leaves is not None and max(leaves) >= entry.leaves:
        raise _Wrong("network.leaf_of_host", f"it names leaf {max(leaves)}; there are leaves 0 to {entry.leaves - 1}")
    if entry.trunk is not None and entry.leaves in (None, 1) and max(leaves) == 0:
        raise _Wrong("network.trunk", "one switch has no trunk: set `leaves` to 2 or more")
    latency = None if entry.latency_us is None else entry.latency_us * 1e-6
    return Network(tuple(leaves), entry.spines, _speed(entry.trunk, "network.trunk"), latency)


def _host(entry: _Hosts, key: str, read_host: Callable[[str], Host]) -> Host:
    if entry.file is None:
        host = _described_host(entry, key)
    else:
        for field in ("gpus", "nics", "pcie", "memory"):
            if getattr(entry, field) is not None:
                raise _Wrong(f"{key}.{field}", f"`{field}` cannot be set beside `file`, which describes the host")
        with _at(f"{key}.file"):
            host = read_host(entry.file)
    if (speed := _speed(entry.nic_speed, f"{key}.nic_speed")) is not None:
        if not host.nics:
            raise _Wrong(f"{key}.nic_speed", f"{entry.file} lists no NIC")
        host = replace(host, nics=tuple(replace(nic, speed=speed, assumed=False) for nic in host.nics))
    if entry.nvswitch is not None or entry.links:
        host = _with_gpu_links(host, entry, key)
    if entry.own_nics is not None:
        host = replace(host, own_nics=entry.own_nics)
    with _at(f"{key}.ranks"):
        return host if entry.ranks is None else host.with_ranks(entry.ranks)


def _described_host(entry: _Hosts, key: str) -> Host:
    """GPUs and NICs are dealt to as many PCIe switches as the fewer of them need."""
    builder = HostBuilder()
    cpu, nics = builder.add_cpu("CPU 0"), entry.nics or 1
    pcie, memory = _speed(entry.pcie, f"{key}.pcie"), _speed(entry.memory, f"{key}.memory")
    gpus: list[int] = []
    switches = [cpu]
    if entry.gpus is not None:
        if memory is not None:
            raise _Wrong(f"{key}.memory", "`memory` is for ranks that are processes, and this host has GPUs")
        count = min(entry.gpus, nics)
        switches = [builder.add_device(Node("pcie", f"PCIe switch {each}"), cpu, pcie) for each in range(count)]
        gpus = [builder.add_device(Node("gpu", ""), switches[g * count // entry.gpus], pcie) for g in range(entry.gpus)]
    for nic in range(nics):
        builder.add_port(f"NIC {nic}", switches[nic * len(switches) // nics], None)
        if pcie is not None:
            builder.links[-1] = replace(builder.links[-1], speed=pcie, assumed=False)
    if gpus:
        return builder.with_gpus(gpus)
    return builder.with_processes(1, memory or speeds.SHARED_MEMORY, assumed=memory is None)


def _with_gpu_links(host: Host, entry: _Hosts, key: str) -> Host:
    """Return the host with the entry's links between GPUs instead of its own."""
    field = f"{key}.{'links' if entry.links else 'nvswitch'}"
    if not host.has_gpus:
        raise _Wrong(field, "the host has no GPUs to join: set `gpus`")
    kept = [link for link in host.links if link.kind not in GPU_LINKS]
    notes = [note for note in host.notes if "NVLink" not in note]
    builder = HostBuilder(list(host.nodes), kept, list(host.nics), notes)
    if (speed := _speed(entry.nvswitch, f"{key}.nvswitch")) is not None:
        for gpu in host.ranks:
            builder.join_switch(gpu, speed, assumed=False)
    pairs: set[frozenset[int]] = set()
    for a, b, text in entry.links:
        if a == b or not (0 <= a < len(host.ranks) and 0 <= b < len(host.ranks)):
            raise _Wrong(field, f"the link [{a}, {b}] must join two of the GPUs 0 to {len(host.ranks) - 1}")
        if frozenset((a, b)) in pairs:
            raise _Wrong(field, f"GPUs {a} and {b} are joined twice; list a pair once, with its whole speed")
        pairs.add(frozenset((a, b)))
        builder.join_gpus(host.ranks[a], host.ranks[b], "nvlink", _speed(text, field) or 0.0, assumed=False)
    return builder.with_gpus(host.ranks)
