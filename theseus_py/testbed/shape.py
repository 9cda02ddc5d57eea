"""What a testbed looks like: how many hosts and NICs, their names, addresses and speed. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from theseus_common.units import format_rate, parse_rate

__all__ = ["Shape", "Traffic", "format_rate", "parse_rate"]

BURST_BYTES = 128 << 10
ETHERNET_MTU = 1500
MOST_HOSTS = 250
MOST_NICS = 32
MOST_LEAVES = 32
MOST_SPINES = 32
# 10.77.255.x is the management network, so no NIC has this number.
_MANAGEMENT = 255


@dataclass(frozen=True)
class Traffic:
    """Bytes that crossed one NIC since the bed was made, headers included, as its switch port counts them."""

    sent: int
    received: int


@dataclass(frozen=True)
class Shape:
    """Hosts with `nics` NICs each. `rate` in bit/s of each NIC and direction, None for no limit.

    `priorities`: NICs and switch ports serve packets in strict order of the upper three bits of their DSCP (CS7 first).
    `leaves`: above 1, hosts are dealt to so many leaf switches (host modulo leaves), which route over `spines` spine
    switches, each flow over one; `trunk`: bit/s of each link between leaf and spine and direction.
    `ring`: there is no switch. Each host's first NIC is cabled to the next host's second, in a subnet of their own.
    `burst`: the bytes that an idle link passes at once, or those of 2 ms if they are more.
    `mtu`: that of the hosts' links. Jumbo frames take less CPU time to emulate.
    """

    hosts: int = 4
    nics: int = 4
    rate: float | None = 200e6
    priorities: bool = False
    leaves: int = 1
    spines: int = 1
    trunk: float | None = None
    ring: bool = False
    burst: int = BURST_BYTES
    mtu: int = ETHERNET_MTU

    def __post_init__(self) -> None:
        for name, value, top in (("hosts", self.hosts, MOST_HOSTS), ("nics", self.nics, MOST_NICS)):
            if not 1 <= value <= top:
                raise ValueError(f"{name} must be between 1 and {top}, not {value}")
        for name, value, top in (("leaves", self.leaves, MOST_LEAVES), ("spines", self.spines, MOST_SPINES)):
            if not 1 <= value <= top:
                raise ValueError(f"{name} must be between 1 and {top}, not {value}")
        for name, rate in (("rate", self.rate), ("trunk", self.trunk)):
            if rate is not None and not 1e4 <= rate <= 1e12:
                raise ValueError(f"{name} must be between 10 kbit and 1 tbit a second, not {rate:g}")
        if not 2048 <= self.burst <= 1 << 30:
            raise ValueError(f"burst must be between 2048 and {1 << 30} bytes, not {self.burst}")
        if not ETHERNET_MTU <= self.mtu <= min(9000, self.burst - 14):  # with Ethernet's header
            raise ValueError(f"mtu must be between {ETHERNET_MTU} and 9000 bytes and fit the burst, not {self.mtu}")
        if self.leaves > 1 and self.mtu != ETHERNET_MTU:
            raise ValueError("trunks carry no jumbo frames: leave out mtu, or ask for one leaf")
        if self.leaves == 1 and (self.spines > 1 or self.trunk is not None):
            raise ValueError("one switch has no spines and no trunk: ask for two leaves at least")
        if self.ring and (self.hosts < 3 or self.nics != 2 or self.leaves > 1):
            raise ValueError("a ring has at least 3 hosts with 2 NICs each, and no leaves")

    def check(self, host: int, nic: int) -> None:
        """Raises ValueError where there is no such NIC."""
        if not 0 <= host < self.hosts:
            raise ValueError(f"there is no host {host}: hosts are 0 to {self.hosts - 1}")
        if not 0 <= nic < self.nics:
            raise ValueError(f"there is no NIC {nic}: NICs are 0 to {self.nics - 1}")

    def interfaces(self) -> list[str]:
        """Returns the names of a host's NICs."""
        return [f"eth{nic}" for nic in range(self.nics)]

    def own_interfaces(self, local_rank: int, ranks_per_host: int) -> list[str]:
        """Returns a rank's even share of a host's NICs; at least one, which ranks share if they outnumber the NICs."""
        first = local_rank * self.nics // ranks_per_host
        return self.interfaces()[first : first + max(1, self.nics // ranks_per_host)]

    def address(self, host: int, nic: int) -> str:
        """Returns the IPv4 address of a NIC; NICs of one number at one leaf share a /24."""
        return f"{self._prefix(self.leaf(host), self.segment(host, nic))}.{host + 1}"

    def segment(self, host: int, nic: int) -> int:
        """Returns the number that the NICs of one subnet share: that of their rail, or of their cable."""
        return (host - nic) % self.hosts if self.ring else nic

    def _prefix(self, leaf: int, nic: int) -> str:
        return f"10.{77 + leaf + (self.leaves > 1)}.{nic}"

    def leaf(self, host: int) -> int:
        """Returns the leaf that a host is at."""
        return host % self.leaves

    def leaf_address(self, leaf: int, nic: int) -> str:
        """Returns the address of a leaf among the NICs of one number."""
        return f"{self._prefix(leaf, nic)}.254"

    def leaf_network(self, leaf: int, nic: int) -> str:
        """Returns the network of the NICs of one number at a leaf."""
        return f"{self._prefix(leaf, nic)}.0/24"

    def rail_networks(self) -> list[str]:
        """Returns for each leaf the network of all its NICs, of which there are at most 32."""
        return [f"{self._prefix(leaf, 0)}.0/19" for leaf in range(self.leaves)]

    def trunk_addresses(self, leaf: int, spine: int) -> tuple[str, str]:
        """Returns the addresses of the link between a leaf and a spine, the leaf's first."""
        return f"10.76.{spine}.{4 * leaf + 1}", f"10.76.{spine}.{4 * leaf + 2}"

    def hardware_address(self, host: int, nic: int) -> str:
        """Returns a NIC's MAC address."""
        return f"02:77:00:00:{nic:02x}:{host + 1:02x}"

    def leaf_hardware_address(self, nic: int) -> str:
        """Returns the MAC address of a leaf among the NICs of one number."""
        return f"02:77:00:00:{nic:02x}:fe"

    def host_name(self, host: int) -> str:
        """Returns a host's name, which resolves to its management address on all hosts."""
        return f"host{host}"

    def management_address(self, host: int) -> str:
        """Returns a host's address on the management network."""
        return f"10.77.{_MANAGEMENT}.{host + 1}"

    def describe(self) -> str:
        """Returns a one-line description."""
        rate = "no limit" if self.rate is None else format_rate(self.rate)
        order = ", strict priorities" if self.priorities else ""
        if self.ring:
            order += ", cabled in a ring"
        if self.leaves > 1:
            trunk = "no limit" if self.trunk is None else format_rate(self.trunk)
            order += f", {self.leaves} leaves and {self.spines} spine{'s' * (self.spines > 1)} with trunks of {trunk}"
        return f"{self.hosts} host{'s' * (self.hosts > 1)} x {self.nics} NIC{'s' * (self.nics > 1)} of {rate}{order}"
