"""Judges what the hosts have, before anything is measured: NICs, GPUs, MTUs and drivers."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from theseus_py.check.cluster.hosts import End, Host
from theseus_py.check.cluster.judges.peers import listed, majority
from theseus_py.finding import Finding

__all__ = ["judge_equipment"]


def judge_equipment(hosts: Sequence[Host]) -> Iterator[Finding]:
    """Yields what sets a host apart from most others."""
    yield from _nics(hosts)
    yield from _mtus(hosts)
    usual = _usual_count([len(host.gpus) for host in hosts])
    for host in (each for each in hosts if len(each.gpus) < usual):
        text = f"host {host.name} shows {len(host.gpus)} of the {usual} GPUs that other hosts have"
        yield Finding("gpu_missing", "fault", text, host.name)
    if len(drivers := Counter(host.driver for host in hosts if host.driver)) > 1:
        counts = listed([f"{driver} on {count}" for driver, count in drivers.most_common()])
        yield Finding("drivers_differ", "note", f"the hosts have different GPU drivers: {counts}")


def _usual_count(counts: Sequence[int]) -> int:
    """Without a majority, as with two hosts, the host that has more is right."""
    usual = majority(counts)
    return max(counts, default=0) if usual is None else usual


def _nics(hosts: Sequence[Host]) -> Iterator[Finding]:
    usual_count = _usual_count([len(host.nics) for host in hosts])
    usual_names = majority(frozenset(nic.name for nic in host.nics) for host in hosts) or frozenset()
    has_rdma = _usual_count([not host.no_rdma for host in hosts])
    if not has_rdma and (unused := [host for host in hosts if host.has_rdma_devices and host.no_rdma]):
        text = f"TCP is measured, because Theseus cannot use the RDMA devices of {unused[0].name}: {unused[0].no_rdma}"
        yield Finding("no_rdma", "note", text)
    up = Counter(nic.name for host in hosts for nic in host.nics if not nic.is_down)
    for host in hosts:
        if host.no_rdma and has_rdma:
            yield Finding(
                "no_rdma", "fault", f"host {host.name} has no RDMA, unlike other hosts: {host.no_rdma}", host.name
            )
            continue
        if len(host.nics) < usual_count:
            lacking = ", ".join(sorted(usual_names - {nic.name for nic in host.nics}))
            text = f"host {host.name} has {len(host.nics)} of the {usual_count} NICs that other hosts have"
            yield Finding("nic_missing", "fault", text + (f", and lacks {lacking}" if lacking else ""), host.name)
        # A port that few hosts have connected is a spare.
        for nic in (each for each in host.nics if each.is_down and 2 * up[each.name] >= len(hosts)):
            text = f"{End(host.name, nic.name)} has no link: check its cable and its switch port"
            yield Finding("link_down", "fault", text, host.name, nic.name)


def _mtus(hosts: Sequence[Host]) -> Iterator[Finding]:
    rails: dict[str, dict[str, int]] = defaultdict(dict)
    for host in hosts:
        for nic in (each for each in host.nics if each.mtu and not each.is_down):
            rails[nic.name][host.name] = nic.mtu
    for name, mtus in rails.items():
        usual, counts = majority(mtus.values()), Counter(mtus.values())
        if usual is None and len(counts) > 1:
            examples = listed([f"{mtu} on {host}" for mtu, host in {mtu: host for host, mtu in mtus.items()}.items()])
            yield Finding("wrong_mtu", "fault", f"the NICs named {name} have different MTUs: {examples}", nic=name)
        for host_name, mtu in mtus.items():
            if usual is not None and mtu != usual:
                text = f"{End(host_name, name)} has an MTU of {mtu}, against {usual} on most hosts"
                yield Finding("wrong_mtu", "fault", text, host_name, name)
