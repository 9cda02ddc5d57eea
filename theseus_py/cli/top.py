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

_BAR = 8  # characters of a full bar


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
        f", log at {status['position']}, ",
        "quorum" if status["has_quorum"] else ("no quorum", "bold red"),
        f"; healing map {monitor.get('map')}" if monitor.get("map") else "; no healing: normal schedules",
    )
    parts: list[Any] = [head]
    if status.get("healing_lost"):
        parts.append(styled(("healing is lost:", "bold red"), f" {status['healing_lost']}"))
    if (health := _health_of(status)) is not None:
        parts.append(_health_table(health))
    parts += slow_nic_lines(status)
    parts.append(_flows_table(rates.take(status), monitor.get("nics", [])))
    parts += parts_of(status["communicators"])
    parts += [_event_line(event) for event in monitor.get("events", [])[-5:]]
    return Group(*parts)


def slow_nic_lines(status: dict[str, Any]) -> list[Text]:
    """Returns one line for each slow NIC of the job, and for each other cause of slow paths."""
    import msgspec

    from theseus_py.diagnosis.evidence import Cause
    from theseus_py.diagnosis.network import cause_text, speed_text

    lines, monitor = [], status.get("monitor") or {}
    for nic in monitor.get("slow", ()):
        text = f" {nic['nic']} of {nic['host']} {speed_text(nic['health'], nic.get('direction', 'both'))}"
        if not nic["avoidable"]:
            text += "; no plan can avoid it, because the job uses no faster NIC on that host"
        lines.append(styled(("  slow NIC:", "bold yellow"), text))
    for cause in msgspec.convert(monitor.get("causes", ()), list[Cause]):
        lines.append(styled(("  slow network:", "bold yellow"), f" {cause_text(cause)}"))
    return lines


def _health_of(status: dict[str, Any]) -> list[list[float]] | None:
    """The published map, hosts x rails; None before there is one."""
    values = next((each["values"] for each in status["attributes"] if each["name"] == "nic_health"), None)
    hosts = len(status["members"])
    if values is None or hosts == 0 or len(values) % hosts:
        return None
    rails = len(values) // hosts
    return [list(values[host * rails : (host + 1) * rails]) for host in range(hosts)]


def _health_table(health: list[list[float]]) -> Table:
    table = Table("host", *(f"NIC {rail}" for rail in range(len(health[0]))), title="health, as published")
    for host, row in enumerate(health):
        table.add_row(str(host), *(_bar(value) for value in row))
    return table


def _bar(value: float) -> Text:
    full = round(value * _BAR)
    color = "green" if value > 0.9 else "yellow" if value >= 0.5 else "red"
    return styled(("█" * full + "·" * (_BAR - full), color), f" {value:.2f}")


def _flows_table(rates: dict[tuple[str, int], tuple[float, float]], names: list[str]) -> Table:
    table = Table("to host", "NIC", "goodput while data waits", "waited", title="from this host")
    for (peer, rail), (goodput, share) in sorted(rates.items()):
        name = names[rail] if rail < len(names) else str(rail)
        table.add_row(peer, name, f"{goodput / 1e6:.1f} MB/s", f"{100 * share:.0f} %")
    return table


def _event_line(event: dict[str, Any]) -> str:
    planned = (event["planned"] - event["detected"]) / 1e6
    line = f"detected, planned within {planned:.0f} ms"
    if "in_log" in event:
        line += f", in the log {(event['in_log'] - event['planned']) / 1e6:.0f} ms later: map {event['map']}"
    return line
