"""How `theseus status` and `theseus top` say what is wrong with a job."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rich.text import Text

from theseus_py.cli.communicators import oddities_of
from theseus_py.cli.console import styled

if TYPE_CHECKING:
    from theseus_py.finding import Finding


def host_name(status: dict[str, Any], host: str) -> str:
    """Returns the name of a member."""
    return str(status["host_names"].get(host, host))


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
    return [styled((f"  {event['text']}", "dim")) for event in status["events"][-(most or 0) :]]


def _of_agent(status: dict[str, Any]) -> Iterator[tuple[str, str]]:
    yield "frozen:", status["frozen"]
    yield "no healing:", status["healing_lost"]
    yield from (("warning:", each) for each in status["warnings"])
    if problem := status["record_problem"]:
        yield "no record:", f"{problem}; set THESEUS_RECORD_DIR"


def findings_of(status: dict[str, Any]) -> list[Finding]:
    """Returns the job's list."""
    import msgspec

    from theseus_py.finding import Finding

    return msgspec.convert(status["findings"], list[Finding])


def note_lines(status: dict[str, Any], most: int | None) -> list[Text]:
    """Returns the findings that are no fault."""
    return [styled(f"  note: {each.text}") for each in findings_of(status) if not each.needs_attention][:most]


def _of_job(status: dict[str, Any]) -> Iterator[tuple[str, str]]:
    for each in findings_of(status):
        if each.needs_attention:
            yield "waiting:" if each.severity == "note" else f"{each.severity}:", each.text
    counts = status["event_counts"]
    if (missing := counts.get("lost", 0) - counts.get("joined", 0)) > 0:
        yield "lost ranks:", f"{missing} without a replacement"
    for each in status["schedules"]:
        yield f"schedule '{each['name']}' cannot run:", each["problem"]


def _of_ranks(status: dict[str, Any]) -> Iterator[tuple[str, str]]:
    yield "waits for plans:", ", ".join(status["missing_plans"])
    yield from (("communicator", line) for each in status["communicators"] for line in oddities_of(each))
