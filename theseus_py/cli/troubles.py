"""How `theseus status` and `theseus top` say what is wrong with a job. Older agents lack some keys of the status."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rich.text import Text

from theseus_py.cli.communicators import oddities_of
from theseus_py.cli.console import styled


def host_name(status: dict[str, Any], host: str) -> str:
    """Returns the name of a member."""
    return str(status.get("host_names", {}).get(host, host))


def trouble_line(label: str, text: str) -> Text:
    """Returns a line that stands out."""
    return styled((f"  {label}", "bold yellow"), f" {text}")


def trouble_lines(status: dict[str, Any], most: int | None = None, *, of_job: bool = True) -> list[Text]:
    """Returns a line for each problem, the worst first. Without `of_job`, only those of the agent's own host."""
    found = [*_of_agent(status), *(_of_job(status) if of_job else ()), *_of_ranks(status)]
    lines = [trouble_line(label, text) for label, text in found if text]
    if most is not None and len(lines) > most:
        return [*lines[:most], styled(f"  and {len(lines) - most} more (theseus status --all)")]
    return lines


def event_lines(status: dict[str, Any], most: int | None) -> list[Text]:
    """Returns the job's last events."""
    return [styled((f"  {event['text']}", "dim")) for event in status.get("events", [])[-(most or 0) :]]


def _of_agent(status: dict[str, Any]) -> Iterator[tuple[str, str]]:
    yield "frozen:", status["frozen"]
    yield "no healing:", status.get("healing_lost", "")
    yield from (("warning:", each) for each in status.get("warnings", ()))
    if problem := status.get("record_problem"):
        yield "no record:", f"{problem}; set THESEUS_RECORD_DIR"


def _of_job(status: dict[str, Any]) -> Iterator[tuple[str, str]]:
    import msgspec

    from theseus_py.diagnosis.evidence import Cause
    from theseus_py.diagnosis.network import cause_text, speed_text

    monitor = status.get("monitor") or {}
    for nic in monitor.get("slow", ()):
        speed = "is dead" if nic["health"] == 0 else speed_text(nic["health"], nic.get("direction", "both"))
        text = f"{nic['nic']} of {nic['host_name']} {speed}"
        if nic.get("healed"):
            text += "; the job is healed around it"
        elif nic.get("avoided"):
            text += "; traffic is steered away from it"
        elif not nic["avoidable"]:
            text += "; no plan can avoid it, because the job uses no faster NIC on that host"
        yield "slow NIC:", text
    for cause in msgspec.convert(monitor.get("causes", ()), list[Cause]):
        yield "slow network:", cause_text(cause)
    counts = status.get("event_counts", {})
    if (missing := counts.get("lost", 0) - counts.get("joined", 0)) > 0:
        yield "lost ranks:", f"{missing} without a replacement"
    for each in status["schedules"]:
        yield f"schedule '{each['name']}' cannot run:", each.get("problem", "")


def _of_ranks(status: dict[str, Any]) -> Iterator[tuple[str, str]]:
    yield "waits for plans:", ", ".join(status["missing_plans"])
    yield from (("communicator", line) for each in status["communicators"] for line in oddities_of(each))
