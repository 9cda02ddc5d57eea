"""`theseus top`: a running job, live: its NICs, what the agents do about them, and what its communicators run."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Annotated, Any

import typer
from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from theseus_py.cli.communicators import parts_of
from theseus_py.cli.console import out, styled
from theseus_py.cli.jobs import JobOption, agent_of
from theseus_py.cli.report import serve
from theseus_py.cli.troubles import event_lines, host_name, note_lines, trouble_lines

_BAR = 8  # characters of a full bar
_ROWS = 16
_EVENTS = 5


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("top")(top)


def top(
    job: JobOption = "",
    once: Annotated[bool, typer.Option("--once", help="Print one snapshot and exit.")] = False,
    seconds: Annotated[float, typer.Option("--seconds", help="Between two pictures.", min=0.1)] = 1.0,
    web: Annotated[bool, typer.Option("--web", help="Serve the page of `theseus report`, live.")] = False,
    address: Annotated[str, typer.Option("--address", help="For --web; it asks for no password.")] = "127.0.0.1",
    port: Annotated[int, typer.Option("--port", help="For --web; 0: any free one.", min=0, max=65535)] = 0,
) -> None:
    """Watch a running job: NIC health and goodput, the contexts and schedules in use, and healing events."""
    if web:
        if once:
            raise ValueError("--web and --once exclude each other; for one page, run: theseus report")
        serve(job, address, port, seconds)
        return
    if (address, port) != ("127.0.0.1", 0):
        raise ValueError("--address and --port need --web")
    rates = Rates()
    with agent_of(job) as agent:
        rates.take(agent.status())
        if once:
            time.sleep(min(seconds, 1.0))
            out.print(picture(agent.status(), rates))
            return
        with Live(console=out, auto_refresh=False) as live:
            while True:
                time.sleep(seconds)
                live.update(picture(agent.status(), rates), refresh=True)


@dataclass
class Rates:
    """The rates of this host's flows in bytes per second, from the counters of two statuses."""

    before: dict[tuple[str, int], tuple[int, int]] = field(default_factory=dict)
    at: float = 0.0

    def take(self, status: dict[str, Any]) -> dict[tuple[str, int], tuple[float, float]]:
        """Returns, by peer and rail, the bytes per second while backlogged and the fraction of time backlogged."""
        now = time.monotonic()
        flows = {
            (peer, rail): (moved, waited)
            for peer, rail, moved, waited, *_ in (status["monitor"] or {"flows": []})["flows"]
        }
        rates = {}
        for flow, (moved, waited) in flows.items():
            moved_before, waited_before = self.before.get(flow, (moved, waited))
            if waited > waited_before:
                share = (waited - waited_before) / 1e9 / max(now - self.at, 1e-9)
                rates[flow] = ((moved - moved_before) * 1e9 / (waited - waited_before), min(1.0, share))
        self.before, self.at = flows, now
        return rates


def picture(status: dict[str, Any], rates: Rates) -> Group:
    """Returns what one refresh shows of a status."""
    monitor = status["monitor"] or {}
    head = styled(
        (f"job {status['job']}", "bold"),
        f" on host {host_name(status, status['host'])}, log at {status['position']}, ",
        "quorum" if status["has_quorum"] else ("no quorum", "bold red"),
        f"; healing map {monitor.get('map')}"
        if monitor.get("map")
        else "; no healing plan is published, so normal schedules run",
    )
    parts: list[Any] = [head]
    parts += trouble_lines(status) + note_lines(status, 3)
    if status.get("hosts"):
        parts.append(_health_table(status))
    parts.append(_flows_table(rates.take(status), status))
    parts += parts_of(status["communicators"])
    parts += event_lines(status, _EVENTS)
    parts += [_reaction_line(event) for event in monitor.get("events", [])[-1:]]
    return Group(*parts)


def _health_table(status: dict[str, Any]) -> Table:
    """A large job shows only its first hosts, after those with a slow NIC."""
    slow = {(nic["host_name"], nic["nic"]): nic["health"] for nic in (status["monitor"] or {}).get("slow", ())}
    troubled = {host for host, _ in slow}
    hosts = sorted(status["hosts"], key=lambda host: host["name"] not in troubled)
    more = f"and {len(hosts) - _ROWS} more hosts" if len(hosts) > _ROWS else None
    table = Table("host", "NICs", title="health", caption=more)
    for host in hosts[:_ROWS]:
        bars = [styled(f"{nic['name']} ") + _bar(slow.get((host["name"], nic["name"]), 1.0)) for nic in host["nics"]]
        table.add_row(host["name"], Text("  ").join(bars))
    return table


def _bar(value: float) -> Text:
    full = round(value * _BAR)
    color = "green" if value > 0.9 else "yellow" if value >= 0.5 else "red"
    return styled(("█" * full + "·" * (_BAR - full), color), f" {value:.2f}")


def _flows_table(rates: dict[tuple[str, int], tuple[float, float]], status: dict[str, Any]) -> Table:
    """A large job shows only the flows that have waited longest."""
    nics = (status["monitor"] or {}).get("nics", [])
    more = f"and {len(rates) - _ROWS} more flows" if len(rates) > _ROWS else None
    table = Table("to host", "NIC", "goodput while data waits", "waited", title="from this host", caption=more)
    for (peer, rail), (goodput, share) in sorted(sorted(rates.items(), key=lambda each: -each[1][1])[:_ROWS]):
        nic = nics[rail] if rail < len(nics) else str(rail)
        table.add_row(host_name(status, peer), nic, f"{goodput / 1e6:.1f} MB/s", f"{100 * share:.0f} %")
    return table


def _reaction_line(event: dict[str, Any]) -> str:
    planned = (event["planned"] - event["detected"]) / 1e6
    line = f"last reaction: planned within {planned:.0f} ms"
    if "in_log" in event:
        line += f", in the log {(event['in_log'] - event['planned']) / 1e6:.0f} ms later: map {event['map']}"
    return line
