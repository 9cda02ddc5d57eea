"""The cluster file: hosts, leaves and spines in TOML. docs/guides/topology.md describes its keys."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Annotated

import msgspec

from resccl.fabric import gpus, speeds
from resccl.fabric.host import GPU_LINKS, MAX_HOST_RANKS, MAX_NICS, Host, HostBuilder, Node
from resccl.fabric.model import MAX_RANKS, Fabric, Network
from resccl.formats.common import FormatError, shortened
from theseus_common.files import parse_toml
from theseus_common.units import parse_rate

VERSION = 2
_MAX_SWITCHES = 4096
_Ranks = Annotated[int, msgspec.Meta(ge=1, le=MAX_HOST_RANKS)]
_ReadHost = Callable[[str, gpus.Gpu | None], Host]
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
    gpu: str | None = None
    nvlink_domain: Annotated[int, msgspec.Meta(ge=1)] | None = None


class _Network(msgspec.Struct, forbid_unknown_fields=True):
    leaves: _Switches | None = None
    spines: Annotated[int, msgspec.Meta(ge=0, le=_MAX_SWITCHES)] = 1
    trunk: str | None = None
    latency_us: Annotated[float, msgspec.Meta(ge=0, le=1e7)] | None = None
    leaf_of_host: list[Annotated[int, msgspec.Meta(ge=0, lt=_MAX_SWITCHES)]] | None = None
    rails: Annotated[int, msgspec.Meta(ge=1, le=MAX_NICS)] | None = None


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


def read_cluster_file(text: str, name: str, read_host: _ReadHost) -> Fabric:
    """Return the fabric of a cluster file; `read_host` reads the files that it names. FormatError names the line."""
    try:
        if not 1 <= (version := _parse(text, _Version).version) <= VERSION:
            raise _Wrong("version", f"it is of version {version}, and this release reads versions 1 to {VERSION}")
        file = _parse(text, _File)
        if version == 1 and (key := next(_keys_of_version_2(file), None)):
            raise _Wrong(key, f"`{key.rpartition('.')[2]}` needs `version = 2`")
        return _fabric(file, read_host)
    except _Wrong as error:
        raise FormatError(f"{name}, line {_line_of(text, error.key)}: {error}") from None
    except ValueError as error:
        raise FormatError(f"{name}: {error}") from None


def _keys_of_version_2(file: _File) -> Iterator[str]:
    for number, entry in enumerate(file.hosts):
        yield from (f"hosts[{number}].{key}" for key in ("gpu", "nvlink_domain") if getattr(entry, key) is not None)
    if file.network.rails is not None:
        yield "network.rails"


def _parse[Shape](text: str, shape: type[Shape]) -> Shape:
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


def _fabric(file: _File, read_host: _ReadHost) -> Fabric:
    hosts: list[Host] = []
    domains: list[int] = []
    ranks, rails = 0, file.network.rails or 1
    for number, entry in enumerate(file.hosts):
        host = _host(entry, f"hosts[{number}]", read_host)
        if (ranks := ranks + entry.count * len(host.ranks)) > MAX_RANKS:
            raise _Wrong(f"hosts[{number}].count", f"a fabric has at most {MAX_RANKS} ranks")
        size = _domain_size(entry, host, f"hosts[{number}].nvlink_domain")
        domains += [len(hosts) + place // size * size for place in range(entry.count)]
        hosts += [host] * entry.count
    if rails > 1 and rails > (most := max(len(host.data_nics) for host in hosts)):
        raise _Wrong("network.rails", f"there are {rails} rails, and no host has more than {most} NICs for them")
    network = _network(file.network, len(hosts))
    fabric = Fabric.of(hosts, replace(network, domain_of_host=tuple(domains) * (len(set(domains)) < len(hosts))))
    if file.host_of_rank is None:
        return fabric
    with _at("host_of_rank"):
        return replace(fabric, host_of_rank=tuple(file.host_of_rank), stated="ranks")


def _domain_size(entry: _Hosts, host: Host, key: str) -> int:
    size = entry.nvlink_domain or 1
    if size > entry.count:
        raise _Wrong(key, f"`nvlink_domain` counts hosts, not GPUs: it is {size}, and `count` only {entry.count}")
    if size > 1 and not host.switch_links:
        raise _Wrong(key, "an NVLink domain needs all GPUs on an NVSwitch: set `nvswitch`")
    return size


def _network(entry: _Network, hosts: int) -> Network:
    leaves, rails = entry.leaf_of_host, entry.rails or 1
    if (entry.leaves or 0) % rails:
        raise _Wrong(
            "network.leaves", f"each group of hosts has {rails} leaves, so {entry.leaves} is no number of them"
        )
    if leaves is None:
        leaves = [host * rails % (entry.leaves or rails) for host in range(hosts)]
    elif len(leaves) != hosts:
        raise _Wrong("network.leaf_of_host", f"it has {len(leaves)} entries, and there are {hosts} hosts")
    elif entry.leaves is not None and max(leaves) >= entry.leaves:
        raise _Wrong("network.leaf_of_host", f"it names leaf {max(leaves)}; there are leaves 0 to {entry.leaves - 1}")
    elif any(leaf % rails for leaf in leaves):
        raise _Wrong("network.leaf_of_host", f"it names the leaf of each host's first rail: 0, {rails}, {2 * rails}...")
    network = Network(tuple(leaves), entry.spines, _speed(entry.trunk, "network.trunk"), rails=rails)
    if entry.spines == 0 and (len(set(leaves)) > 1 or entry.trunk is not None):
        raise _Wrong("network.spines", "without spines there is no trunk, and all hosts must share their leaves")
    if entry.trunk is not None and entry.leaves in (None, 1) and network.leaves == 1:
        raise _Wrong("network.trunk", "one switch has no trunk: set `leaves` to 2 or more")
    return network if entry.latency_us is None else replace(network, latency=entry.latency_us * 1e-6)


def _host(entry: _Hosts, key: str, read_host: _ReadHost) -> Host:
    gpu = None if entry.gpu is None else gpus.NAMED.get(entry.gpu.lower())
    if entry.gpu is not None and gpu is None:
        raise _Wrong(f"{key}.gpu", f"there is no GPU '{shortened(entry.gpu, 40)}'; there are {', '.join(gpus.NAMED)}")
    if entry.file is None:
        host = _described_host(entry, key)
    else:
        for field in ("gpus", "nics", "pcie", "memory"):
            if getattr(entry, field) is not None:
                raise _Wrong(f"{key}.{field}", f"`{field}` cannot be set beside `file`, which describes the host")
        with _at(f"{key}.file"):
            host = read_host(entry.file, gpu)
    if (speed := _speed(entry.nic_speed, f"{key}.nic_speed")) is not None:
        if not host.nics:
            raise _Wrong(f"{key}.nic_speed", f"{entry.file} lists no NIC")
        host = replace(host, nics=tuple(replace(nic, speed=speed, assumed=False) for nic in host.nics))
    if gpu is not None:
        host = _with_gpu(host, gpu, f"{key}.gpu")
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
    nodes: list[int] = []
    switches = [cpu]
    if entry.gpus is not None:
        if memory is not None:
            raise _Wrong(f"{key}.memory", "`memory` is for ranks that are processes, and this host has GPUs")
        count = min(entry.gpus, nics)
        switches = [builder.add_device(Node("pcie", f"PCIe switch {each}"), cpu, pcie) for each in range(count)]
        nodes = [
            builder.add_device(Node("gpu", ""), switches[g * count // entry.gpus], pcie) for g in range(entry.gpus)
        ]
    for nic in range(nics):
        builder.add_port(f"NIC {nic}", switches[nic * len(switches) // nics], None)
        if pcie is not None:
            builder.links[-1] = replace(builder.links[-1], speed=pcie, assumed=False)
    if pcie is None and (_speed(entry.nic_speed, f"{key}.nic_speed") or 0) > speeds.PCIE:
        builder.note("PCIe is assumed to be slower than the NICs; set `pcie`")
    if nodes:
        return builder.with_gpus(nodes)
    return builder.with_processes(1, memory or speeds.SHARED_MEMORY, assumed=memory is None)


def _with_gpu(host: Host, gpu: gpus.Gpu, key: str) -> Host:
    """Return the host with the links that its kind of GPU implies, unless its file lists the links."""
    if not host.has_gpus:
        raise _Wrong(key, "the host has no GPUs: set `gpus`")
    if host.sm not in (0, gpu.sm):
        raise _Wrong(key, f"this GPU has compute capability {gpu.sm / 10}, and those in `file` have {host.sm / 10}")
    builder, kinds = replace(HostBuilder.of(host), sm=gpu.sm), dict.fromkeys(host.ranks, gpu)
    gpus.add_c2c(builder, kinds)
    other_notes = [note for note in builder.notes if not note.startswith(gpus.LINKS_NOTE)]
    # A dump whose GPUs have no links needs no note, so a note tells that they are only unlisted.
    is_open = not host.sm or other_notes != builder.notes
    if is_open and not any(link.kind in GPU_LINKS for link in host.links):
        builder.notes = other_notes
        gpus.infer_links(builder, kinds, remedy="set `nvswitch` or `links`")
    elif not host.sm:
        builder.notes = other_notes
        factor = speeds.nvlink_speed(gpu.sm) / speeds.NVLINK
        builder.links = [replace(k, speed=k.speed * factor) if k.kind == "nvlink" else k for k in builder.links]
    return builder.with_gpus(host.ranks)


def _with_gpu_links(host: Host, entry: _Hosts, key: str) -> Host:
    """Return the host with the entry's links between GPUs instead of its own."""
    field = f"{key}.{'links' if entry.links else 'nvswitch'}"
    if not host.has_gpus:
        raise _Wrong(field, "the host has no GPUs to join: set `gpus`")
    builder = HostBuilder.of(host)
    builder.links = [link for link in host.links if link.kind not in GPU_LINKS]
    builder.notes = [note for note in host.notes if not note.startswith(gpus.LINKS_NOTE)]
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
