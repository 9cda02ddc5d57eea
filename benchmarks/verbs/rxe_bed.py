"""Hosts with Soft-RoCE NICs inside the virtual machine of tests/rdma/rxe-vm, with the interface of a Testbed."""

from __future__ import annotations

import itertools
import json
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal

from theseus_py.testbed import Shape, Traffic
from theseus_py.testbed.job import Job, rank_environments

SCRIPTS = Path(__file__).resolve().parents[2] / "tests" / "rdma"
ROCE_PORT = 4791
PERFTEST_PORT = 18515
# One drop in the sender's own queue ends a pair of Soft-RoCE, so the queue holds all that pairs may have in flight.
_QUEUE = "burst 16kb limit 32mb"
_CABLE_ENDS = (("tc -batch -", "h"), ("tc -n switch -batch -", "p"))
_ACK = f"match ip protocol 17 0xff match ip dport {ROCE_PORT} 0xffff match u8 0x11 0xff at 28"  # by its opcode
_job_numbers = itertools.count()

LinkState = Literal["up", "down", "silent"]


def _batch(command: str, lines: Sequence[str]) -> None:
    subprocess.run(command.split(), input="\n".join(lines) + "\n", text=True, check=True)


def make_topology(hosts: int, nics: int) -> None:
    """Creates the devices, once in a guest. Beds of any smaller shape use the first of them."""
    subprocess.run([SCRIPTS / "rxe-topology", str(hosts), str(nics)], check=True)
    _route_over_links(hosts, nics)


def _route_over_links(hosts: int, nics: int) -> None:
    """Makes TCP from a NIC's address take that NIC. The agents' probes would else take the loopback interface.

    A link that goes down loses its routes.
    """
    _batch("ip -n switch -batch -", [f"address add 10.{nic}.0.254/24 dev rail{nic}" for nic in range(nics)])
    subprocess.run(["ip", "netns", "exec", "switch", "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"], check=True)
    lines = ["rule add preference 100 lookup local", "rule delete preference 0"]
    for table, (host, nic) in enumerate(itertools.product(range(hosts), range(nics)), start=1000):
        address, device = f"10.{nic}.0.{host + 1}", f"h{host}n{nic}"
        lines += [
            f"route add 10.{nic}.0.0/24 dev {device} table {table}",
            f"route add default via 10.{nic}.0.254 dev {device} onlink table {table}",
            f"rule add preference 10 from {address} to {address} lookup local",
            f"rule add preference 20 iif lo from {address} to 10.0.0.0/8 lookup {table}",
        ]
    _batch("ip -batch -", lines)


class RxeBed:
    """All hosts share one network namespace, so the control network is the loopback interface."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self._limit(dict.fromkeys(itertools.product(range(shape.hosts), range(shape.nics)), 1.0))

    def launch(
        self,
        command: Sequence[str],
        *,
        ranks_per_host: int = 1,
        own_nics: bool = False,
        environment: Mapping[str, str] | None = None,
        descriptors: Sequence[Mapping[str, int]] | None = None,
        on_line: Callable[[int, str], None] | None = None,
    ) -> Job:
        """Starts one rank on each host. Nothing tells the ranks to use RDMA."""
        if ranks_per_host != 1 or own_nics:
            raise ValueError("a bed of Soft-RoCE runs one rank a host")
        hosts = range(self.shape.hosts)
        variables = rank_environments(self.shape, hosts, 1, next(_job_numbers), environment or {})
        for host, own in enumerate(variables):
            own["THESEUS_NICS"] = ",".join(f"h{host}n{nic}" for nic in range(self.shape.nics))
            own |= {"THESEUS_HOST": f"h{host}", "MASTER_ADDR": "127.0.0.1", "NCCL_SOCKET_IFNAME": "=lo"}
        return Job(self, command, list(zip(hosts, variables, descriptors or [{}] * len(hosts), strict=True)), on_line)

    def start(
        self,
        host: int,
        command: Sequence[str],
        *,
        environment: Mapping[str, str],
        stdout: int,
        stderr: int,
        descriptors: Mapping[str, int],
        user: str | None = None,
    ) -> subprocess.Popen[bytes]:
        """Starts a process; each of `descriptors` is inherited, with its number in the variable of that name."""
        variables = {**environment, **{name: str(number) for name, number in descriptors.items()}}
        return subprocess.Popen(
            command, env=variables, stdout=stdout, stderr=stderr, pass_fds=[*descriptors.values()], user=user
        )

    def cap(self, host: int, nic: int, fraction: float) -> None:
        """Limits a NIC to a positive `fraction` of its rate, in both directions."""
        self._limit({(host, nic): fraction})

    def _limit(self, fractions: Mapping[tuple[int, int], float]) -> None:
        assert self.shape.rate is not None
        rate = self.shape.rate
        for command, end in _CABLE_ENDS:
            lines = [
                f"qdisc replace dev {end}{host}n{nic} root handle 1: tbf rate {rate * fraction:.0f}bit {_QUEUE}"
                for (host, nic), fraction in fractions.items()
            ]
            _batch(command, lines)

    def send_acks_first(self) -> None:
        """A NIC fetches data as its link has room. Soft-RoCE queues whole windows, and its ACKs behind them."""
        for command, end in _CABLE_ENDS:
            lines = []
            for host, nic in itertools.product(range(self.shape.hosts), range(self.shape.nics)):
                device = f"dev {end}{host}n{nic}"
                lines += [
                    f"qdisc replace {device} parent 1:1 handle 2: prio bands 2 priomap{' 1' * 16}",
                    f"qdisc replace {device} parent 2:2 handle 3: bfifo limit 32mb",
                    f"filter add {device} parent 2: protocol ip u32 {_ACK} flowid 2:1",
                ]
            _batch(command, lines)

    def set_link(self, host: int, nic: int, state: LinkState) -> None:
        """A link that is down tells its own host; a silent one tells nobody."""
        if state != "silent":
            _batch("ip -batch -", [f"link set h{host}n{nic} {state}"])
        if state != "down":
            bridge = "nomaster" if state == "silent" else f"master rail{nic}"
            _batch("ip -n switch -batch -", [f"link set p{host}n{nic} {bridge}"])

    def bytes(self) -> list[list[Traffic]]:
        """Returns for each host and NIC the bytes sent and received so far."""
        rows = (line.replace(":", " ").split() for line in Path("/proc/net/dev").read_text().splitlines()[2:])
        counted = {row[0]: Traffic(int(row[9]), int(row[1])) for row in rows}
        return [[counted[f"h{host}n{nic}"] for nic in range(self.shape.nics)] for host in range(self.shape.hosts)]

    def count_marks(self) -> None:
        """Starts to count, from 0, the bytes of RoCE that the first NIC of host 0 sends with each class selector."""
        rules = [f"udp dport {ROCE_PORT} ip dscp {dscp} counter" for dscp in range(0, 64, 8)]
        hook = "type filter hook ingress device p0n0 priority 0;"
        table = ["table netdev marks {", "chain ingress {", hook, *rules, "}", "}"]
        _batch("ip netns exec switch nft -f -", ["flush ruleset", *table])

    def marks(self) -> dict[int, int]:
        """Returns those bytes by DSCP."""
        listing = json.loads(subprocess.check_output(["ip", "netns", "exec", "switch", "nft", "-j", "list", "ruleset"]))
        counters = [entry["rule"]["expr"][-1]["counter"] for entry in listing["nftables"] if "rule" in entry]
        return {8 * selector: counter["bytes"] for selector, counter in enumerate(counters)}

    def write_bandwidth(self, seconds: float) -> float:
        """Returns the bytes a second that perftest's ib_write_bw moves over one link."""
        assert self.shape.rate is not None
        size = 64 << 10
        writes = int(seconds * self.shape.rate / 8 / size)
        command = ["ib_write_bw", "-x", "1", "-F", "-s", str(size), "-n", str(writes), "--output=bandwidth"]
        with subprocess.Popen([*command, "-d", "rxe1_0"], stdout=subprocess.DEVNULL) as server:
            try:
                while server.poll() is None and f":{PERFTEST_PORT:04X} " not in Path("/proc/net/tcp").read_text():
                    time.sleep(0.1)
                mebibytes = subprocess.check_output([*command, "-d", "rxe0_0", "10.0.0.2"], timeout=120)
            finally:
                server.kill()
        return float(mebibytes) * (1 << 20)

    def close(self) -> None:
        """The devices stay for the next bed."""
