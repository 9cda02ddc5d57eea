"""What a check reads about this host. It changes nothing, so it can run beside an agent."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path

from leveller.check.verdict import Finding
from leveller.enforce import table
from leveller.enforce.nfnetlink import Nfnetlink, NftError

__all__ = ["busy_seconds", "marking", "sysctls"]

_RTO_MIN_US = 2_000_000
_QUEUE_BYTES = 1_000_000


def busy_seconds(nics: Path = Path("/sys/class/net")) -> dict[str, float]:
    """For each NIC that states its speed, the time that it has spent sending."""
    found = {}
    for nic in nics.glob("*"):
        with suppress(OSError, ValueError):
            if (megabits := int((nic / "speed").read_text())) > 0:
                found[nic.name] = int((nic / "statistics/tx_bytes").read_text()) * 8e-6 / megabits
    return found


def marking() -> Finding:
    """Whether an agent with this process's rights can use nf_tables, where reading needs the same right as writing."""
    subject = "this host can mark other libraries' flows"
    try:
        with closing(Nfnetlink()) as netlink:
            netlink.get(table.ask())
    except NftError as error:
        remedy = "run the agent as root or with CAP_NET_ADMIN, with nf_tables or iptables; jobs on Theseus need neither"
        return Finding(subject, "unknown", str(error.strerror), remedy)
    return Finding(subject, "yes", "nf_tables is accessible")


def sysctls(folder: Path = Path("/proc/sys/net/ipv4")) -> list[Finding]:
    """Whether TCP is set up for flows that wait behind higher levels."""
    return [_timeout(_last_number(folder / "tcp_rto_min_us")), _buffers(_last_number(folder / "tcp_wmem"))]


def _last_number(path: Path) -> int | None:
    try:
        return int(path.read_text().split()[-1])
    except OSError:
        return None


def _timeout(value: int | None) -> Finding:
    subject = "TCP waits long enough before it resends"
    if value is None:
        return Finding(subject, "unknown", "this kernel has no tcp_rto_min_us", "set 'rto_min 2s' on the routes")
    if value < _RTO_MIN_US:
        return Finding(subject, "no", f"tcp_rto_min_us is {value}", f"sysctl -w net.ipv4.tcp_rto_min_us={_RTO_MIN_US}")
    return Finding(subject, "yes", f"tcp_rto_min_us is {value}")


def _buffers(value: int | None) -> Finding:
    subject = "TCP's send buffers fit a switch queue of 1 MB"
    remedy = 'for such queues, sysctl -w net.ipv4.tcp_wmem="4096 16384 500000", but stay above bandwidth times delay'
    if value is None:
        return Finding(subject, "unknown", "tcp_wmem cannot be read", remedy)
    fits = value <= _QUEUE_BYTES
    return Finding(subject, "yes" if fits else "no", f"tcp_wmem allows {value} bytes", "" if fits else remedy)
