"""The links of a testbed: veth pairs, a bridge a rail, and the queues that give every NIC its speed.

The shapes of the queues come from measurements. Token buckets (tbf) take back any speed at once, also from near 0,
where htb would pay off debts first. The default burst holds the largest packet the kernel hands down, which a smaller
one would have to cut up at ten times the work. Queues count bytes, since a packet may have 64 KB.
"""

from __future__ import annotations

import itertools
import os
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from pyroute2 import IPRoute
from pyroute2.netlink.exceptions import NetlinkError
from pyroute2.netlink.rtnl.tcmsg import plugins

from theseus_py.testbed import kernel, leaf_spine
from theseus_py.testbed.errors import TestbedError
from theseus_py.testbed.leaf_spine import Switch
from theseus_py.testbed.shape import Shape, Traffic

_ROOT = 0x10000  # 1:
_BANDS = 0x20000  # 2:
_BAND_COUNT = 8
_FIRST_BAND = 0x10
_BURST_SECONDS = 0.002
_QUEUE_BYTES = 1_000_000
_QUEUE_SECONDS = 0.01
# The bytes per second of a NIC capped at 0. tbf does not accept 0, and this is one packet of 64 KB per minute.
_MIN_RATE = 1000
_LEAST_MTU = 576
_IPV4 = 0x0800
_FIRST_TABLE = 100  # routing tables, one for each NIC of a host
_RUNNING = 0x40  # IFF_RUNNING
_CARRIER_SECONDS = 10.0
# An empty Ethernet frame of the type for local experiments. No switch forwards one without a source address.
_WAKE_FRAME = bytes(12) + b"\x88\xb5"
DIRECTIONS = ("both", "out", "in")

# pyroute2 knows only pfifo, but the kernel uses the same format for both queues.
plugins.setdefault("bfifo", plugins["pfifo"])


def _port_name(host: int, nic: int) -> str:
    return f"h{host}n{nic}"


class Network:
    """Builds the links at once, and changes them. Every namespace lives as long as this object's descriptors.

    To be made in a network namespace of its own, which becomes the fabric with all switches. Raises TestbedError.
    """

    def __init__(self, shape: Shape, fabric: int) -> None:
        self.shape = shape
        self._fabric = fabric
        self.hosts: list[int] = []
        self._routes: list[IPRoute] = []
        # (host, nic) -> index of the interface in the host, index of the switch port
        self._ends: dict[tuple[int, int], tuple[int, int]] = {}
        self._caps: dict[tuple[int, int], list[float]] = {}
        self._route = IPRoute()
        # Where hosts are plugged in: the leaves, or the fabric's own switches.
        self._leaves = [Switch(fabric, self._route)]
        self._spines: list[Switch] = []
        try:
            self._build()
        except (NetlinkError, OSError) as error:
            raise TestbedError(f"the network cannot be set up: {error}") from error

    def cap(self, host: int, nic: int, fraction: float, direction: str = "both") -> None:
        """Limits a NIC to a fraction (0 to 1) of its speed in one or both directions. Works on live traffic.

        Raises ValueError for an unknown host, NIC or direction.
        """
        self.shape.check(host, nic)
        if self.shape.rate is None:
            raise ValueError("NICs without a rate cannot be capped: make the testbed with one")
        if not 0 <= fraction <= 1:
            raise ValueError(f"a fraction is from 0 to 1, not {fraction:g}")
        if direction not in DIRECTIONS:
            raise ValueError(f"unknown direction '{direction}': choose both, out or in")
        inner, outer = self._ends[host, nic]
        caps = self._caps[host, nic]
        if direction in ("both", "out"):
            self._set_rate(self._routes[host], "change", inner, fraction)
            self._wake_queue(self.hosts[host], self.shape.interfaces()[nic])
            caps[0] = fraction
        if direction in ("both", "in"):
            self._set_rate(self._port(host), "change", outer, fraction)
            self._wake_queue(self._leaves[self.shape.leaf(host)].namespace, _port_name(host, nic))
            caps[1] = fraction

    def set_link(self, host: int, nic: int, up: bool) -> None:
        """Turns a NIC's switch port on or off, so the host keeps its addresses and routes. Raises ValueError."""
        self.shape.check(host, nic)
        self._port(host).link("set", index=self._ends[host, nic][1], state="up" if up else "down")

    def set_port(self, host: int, nic: int, switch: int | None, mtu: int | None) -> None:
        """Moves a NIC's switch port to another switch, or sets its MTU. Raises ValueError."""
        self.shape.check(host, nic)
        ports, index = self._port(host), self._ends[host, nic][1]
        if mtu is not None and not _LEAST_MTU <= mtu <= self.shape.mtu:
            raise ValueError(f"a port's MTU is from {_LEAST_MTU} to the testbed's {self.shape.mtu}, not {mtu}")
        if switch is not None:
            if not (found := ports.link_lookup(ifname=f"tor{switch}")):
                raise ValueError(f"there is no switch {switch}: each number of a NIC has one, except in a ring")
            ports.link("set", index=index, master=found[0])
        if mtu is not None:
            ports.link("set", index=index, mtu=mtu)

    def _wake_queue(self, namespace: int, interface: str) -> None:
        """Tbf's timer stays set for the old rate, up to a minute ahead. Only a new packet makes it look again."""
        # A full queue refuses the frame but wakes all the same. Without packet sockets, a flow's next packet wakes it.
        with (
            kernel.inside(namespace, self._fabric),
            suppress(OSError),
            socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link,
        ):
            link.sendto(_WAKE_FRAME, (interface, 0))

    def caps(self) -> list[list[list[float]]]:
        """Returns for each host and NIC the fractions out and in."""
        nics = range(self.shape.nics)
        return [[self._caps[host, nic] for nic in nics] for host in range(self.shape.hosts)]

    def traffic(self) -> list[list[Traffic]]:
        """Returns for each host and NIC what crossed it."""
        counters = [_counters(leaf.route) for leaf in self._leaves]
        nics = range(self.shape.nics)
        return [
            [counters[self.shape.leaf(host)][self._ends[host, nic][1]] for nic in nics]
            for host in range(self.shape.hosts)
        ]

    def _port(self, host: int) -> IPRoute:
        """The netlink handle for a host's switch ports."""
        return self._leaves[self.shape.leaf(host)].route

    def _build(self) -> None:
        self._up(self._route, "lo")
        if self.shape.leaves > 1:
            self._leaves, self._spines = leaf_spine.build(self.shape, self._fabric)
            for route, index in leaf_spine.trunks(self.shape, self._leaves, self._spines):
                self._limit(route, index, self.shape.trunk)
        else:
            leaf_spine.enable_routing()
        switches = [self._switches(leaf, number) for number, leaf in enumerate(self._leaves)]
        management = self._switch(self._route, "mgmt")
        for host in range(self.shape.hosts):
            namespace = kernel.enter_own_network()
            self.hosts.append(namespace)
            self._routes.append(IPRoute())
            self._tune()
            kernel.enter(self._fabric)
            self._up(self._routes[host], "lo")
            for nic in range(self.shape.nics):
                self._plug(host, nic, switches[self.shape.leaf(host)][self.shape.segment(host, nic)])
            self._plug_management(host, management)
        for host, nic in itertools.product(range(self.shape.hosts), range(self.shape.nics)):
            self._add_static_arp(host, nic)
        self._await_carriers()

    def _await_carriers(self) -> None:
        """The kernel reports a new link as running up to a second late, so a rank could find it down."""
        deadline = time.monotonic() + _CARRIER_SECONDS
        for host, route in enumerate(self._routes):
            links = [self._ends[host, nic][0] for nic in range(self.shape.nics)] + route.link_lookup(ifname="mgmt0")
            while not all(link["flags"] & _RUNNING for link in route.get_links(*links)):
                if time.monotonic() > deadline:
                    raise TestbedError(f"the links of host {host} have no carrier after {_CARRIER_SECONDS:g} s")
                time.sleep(0.01)

    def _tune(self) -> None:
        """Settings of a host's network. Best effort: containers may show /proc/sys read-only."""
        for name, values in (
            # Link-local addresses are unreachable here, but programs would try them.
            ("ipv6/conf/all/disable_ipv6", ("1",)),
            ("ipv6/conf/default/disable_ipv6", ("1",)),
            # bbr, where it is the default, reads a shaper's bursts as bandwidth and overruns its queue.
            ("ipv4/tcp_congestion_control", ("cubic", "reno")),
            # Collectives pause; the path does not change meanwhile.
            ("ipv4/tcp_slow_start_after_idle", ("0",)),
            # What one connection learned on a capped NIC must not slow the next one.
            ("ipv4/tcp_no_metrics_save", ("1",)),
        ):
            for value in values:
                with suppress(OSError):
                    Path("/proc/sys/net", name).write_text(value)
                    break

    def _switches(self, leaf: Switch, number: int) -> list[int]:
        """A bridge a rail at one leaf, which routes between its rails and to other leaves; or one a cable."""
        if self.shape.ring:
            return [self._switch(leaf.route, f"cable{cable}") for cable in range(self.shape.hosts)]
        found = []
        for nic in range(self.shape.nics):
            found.append(self._switch(leaf.route, f"tor{nic}"))
            leaf.route.link("set", index=found[-1], address=self.shape.leaf_hardware_address(nic))
            leaf.route.addr("add", index=found[-1], address=self.shape.leaf_address(number, nic), prefixlen=24)
        return found

    def _switch(self, route: IPRoute, name: str) -> int:
        route.link("add", ifname=name, kind="bridge", br_forward_delay=0, br_mcast_snooping=0)
        return self._up(route, name)

    def _up(self, route: IPRoute, name: str) -> int:
        index: int = route.link_lookup(ifname=name)[0]
        route.link("set", index=index, state="up")
        return index

    def _cable(
        self, ports: IPRoute, host: int, inner: str, outer: str, switch: int, hardware: str | None
    ) -> tuple[int, int]:
        """A veth pair from host to switch; returns the indices of its ends."""
        peer: dict[str, Any] = {"ifname": inner, "net_ns_fd": self.hosts[host], "mtu": self.shape.mtu}
        if hardware is not None:
            peer["address"] = hardware
        ports.link("add", ifname=outer, kind="veth", mtu=self.shape.mtu, peer=peer)
        port = ports.link_lookup(ifname=outer)[0]
        ports.link("set", index=port, master=switch, state="up")
        return self._up(self._routes[host], inner), port

    def _plug(self, host: int, nic: int, switch: int) -> None:
        hardware = self.shape.hardware_address(host, nic)
        name = self.shape.interfaces()[nic]
        ports = self._port(host)
        inner, outer = self._cable(ports, host, name, _port_name(host, nic), switch, hardware)
        self._routes[host].addr("add", index=inner, address=self.shape.address(host, nic), prefixlen=24)
        self._ends[host, nic] = (inner, outer)
        self._caps[host, nic] = [1.0, 1.0]
        for leaf in range(self.shape.leaves):
            if leaf != self.shape.leaf(host):
                gateway = self.shape.leaf_address(self.shape.leaf(host), nic)
                self._routes[host].route("add", dst=self.shape.leaf_network(leaf, nic), gateway=gateway)
        if self.shape.nics > 1 and not self.shape.ring:
            self._route_by_source(host, nic, switch)
        for route, index in ((self._routes[host], inner), (ports, outer)):
            self._limit(route, index, self.shape.rate)

    def _route_by_source(self, host: int, nic: int, switch: int) -> None:
        """Makes packets from a NIC's address leave by that NIC, also to another rail, as on hosts of real clusters."""
        shape, route, index = self.shape, self._routes[host], self._ends[host, nic][0]
        leaf, table = shape.leaf(host), _FIRST_TABLE + nic
        address, gateway = shape.address(host, nic), shape.leaf_address(leaf, nic)
        route.route("add", table=table, dst=shape.leaf_network(leaf, nic), oif=index, scope="link")
        for network in shape.rail_networks():
            route.route("add", table=table, dst=network, gateway=gateway)
        route.rule("add", table=table, src=address, src_len=32)
        route.neigh("add", dst=gateway, lladdr=shape.leaf_hardware_address(nic), ifindex=index, state="permanent")
        hardware = shape.hardware_address(host, nic)
        self._port(host).neigh("add", dst=address, lladdr=hardware, ifindex=switch, state="permanent")

    def _limit(self, route: IPRoute, index: int, rate: float | None) -> None:
        if rate is not None:
            self._set_rate(route, "add", index, 1.0, rate)
            if self.shape.priorities:
                self._add_bands(route, index)

    def _plug_management(self, host: int, switch: int) -> None:
        inner, _ = self._cable(self._route, host, "mgmt0", f"h{host}mgmt", switch, None)
        self._routes[host].addr("add", index=inner, address=self.shape.management_address(host), prefixlen=24)

    def _add_static_arp(self, host: int, nic: int) -> None:
        """Adds static ARP entries. Otherwise ARP would wait in the same queues, and a NIC at 0 would look unplugged."""
        shape = self.shape
        for other, its in itertools.product(range(shape.hosts), range(shape.nics) if shape.ring else [nic]):
            is_near = shape.leaf(other) == shape.leaf(host) and shape.segment(other, its) == shape.segment(host, nic)
            if other != host and is_near:
                self._routes[host].neigh(
                    "add",
                    dst=shape.address(other, its),
                    lladdr=shape.hardware_address(other, its),
                    ifindex=self._ends[host, nic][0],
                    state="permanent",
                )

    def _set_rate(self, route: IPRoute, command: str, index: int, fraction: float, rate: float | None = None) -> None:
        full = (rate or self.shape.rate or 0.0) / 8
        route.tc(
            command,
            "tbf",
            index,
            handle=_ROOT,
            rate=max(_MIN_RATE, round(full * fraction)),
            burst=max(self.shape.burst, round(full * _BURST_SECONDS)),
            limit=max(_QUEUE_BYTES, round(full * _QUEUE_SECONDS)),
        )

    def _add_bands(self, route: IPRoute, index: int) -> None:
        """Strict priority below the token bucket: classes that are never out of tokens, served in order of `prio`.

        The default is the first band, so that nothing that is not IP starves. Acknowledgements without data go first
        too: the other direction's flows must not starve with this one's.
        """
        route.tc("add", "htb", index, handle=_BANDS, parent=_ROOT | 1, default=_FIRST_BAND)
        for band in range(_BAND_COUNT):
            target = _BANDS | (_FIRST_BAND + band)
            route.tc("add-class", "htb", index, handle=target, parent=_BANDS, rate="10gbit", prio=band, quantum=60000)
            queue = (0x20 + band) << 16
            route.tc("add", "bfifo", index, handle=queue, parent=target, limit=_QUEUE_BYTES)
            code = (_BAND_COUNT - 1 - band) << 5
            self._add_filter(route, index, 10 + band, target, [f"{code:#04x}/0xe0+1"])
        bare_acknowledgement = ["0x06/0xff+9", "0x05/0x0f+0", "0x0000/0xff80+2", "0x10/0xff+33"]
        self._add_filter(route, index, 5, _BANDS | _FIRST_BAND, bare_acknowledgement)

    def _add_filter(self, route: IPRoute, index: int, order: int, target: int, keys: list[str]) -> None:
        route.tc("add-filter", "u32", index, parent=_BANDS, prio=order, protocol=_IPV4, target=target, keys=keys)

    def close(self) -> None:
        """Releases the namespaces. The kernel removes them when their last process has exited."""
        for route in self._all_routes():
            route.close()
        for namespace in self.hosts:
            os.close(namespace)
        for switch in (*self._leaves, *self._spines):
            if switch.namespace != self._fabric:
                os.close(switch.namespace)

    def _all_routes(self) -> Iterator[IPRoute]:
        yield from self._routes
        yield self._route
        yield from (each.route for each in (*self._leaves, *self._spines) if each.route is not self._route)


def _counters(route: IPRoute) -> dict[int, Traffic]:
    found = {}
    for link in route.get_links():
        stats = link.get("stats64") or {}
        found[link["index"]] = Traffic(sent=stats.get("rx_bytes", 0), received=stats.get("tx_bytes", 0))
    return found
