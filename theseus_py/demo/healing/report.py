"""What the run showed: a table, JSON, and a trace."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from theseus_py.demo.healing.run import COMPUTE_SECONDS, FRACTION, GRADIENT_BYTES, LAYOUT, NIC, RATE, Outcome
from theseus_py.demo.healing.story import Phase
from theseus_py.healing.floors import floor

CAPPED = ("capped, before the switch", "capped, after it")


@dataclass(frozen=True)
class Line:
    """A row of the table: medians in seconds, and the iteration as a multiple of the healthy one."""

    name: str
    steps: int
    network: float
    seconds: float
    ratio: float
    floor: float | None  # the lower bound of the ratio; None if there is none


def lines(outcome: Outcome) -> list[Line]:
    """Returns the rows, without those of which there was no iteration."""
    ours, theirs = outcome.story.phases(), outcome.contrast.phases()
    return _lines(ours, ours[0], "") + _lines([theirs[1]], theirs[0], "same cap, healing off")


def _lines(phases: list[Phase], healthy: Phase, name: str) -> list[Line]:
    base, network = healthy.median("seconds"), healthy.median("network")
    found = []
    for phase in phases:
        seconds, moved = phase.median("seconds"), phase.median("network")
        if seconds is None or moved is None or base is None or network is None:
            continue
        # Compute does not get slower: the floor of an iteration is that of its network part.
        least = 1 + network / base * (network_floor() - 1) if phase.name in CAPPED else 1.0
        found.append(Line(name or phase.name, len(phase.steps), moved, seconds, seconds / base, least))
    return found


def network_floor() -> float:
    """The lower bound on AllReduce's time under this cap, relative to healthy NICs."""
    health = np.ones((LAYOUT.hosts, LAYOUT.rails))
    health[NIC] = FRACTION
    return floor("AllReduce", health)


def setup_text() -> str:
    """Describes the setup, including what is simulated."""
    return (
        f"{LAYOUT.hosts} virtual hosts with one rank and {LAYOUT.rails} NICs of {8 * RATE / 1e6:.0f} Mbit/s each, "
        "paced on this machine's loopback. Each iteration: a real forward and backward pass in NumPy, a sleep up to "
        f"{COMPUTE_SECONDS * 1e3:.0f} ms that stands for a GPU's work, then an all-reduce of "
        f"{GRADIENT_BYTES / 2**20:.0f} MB of gradients. The training loop contains no code for NICs or healing."
    )


def render(outcome: Outcome) -> RenderableType:
    """Table, delays and verdict."""
    table = Table(title="A training run while one NIC gets slow", box=box.ROUNDED, title_justify="left")
    for heading in ("", "iterations", "all-reduce (ms)", "iteration (ms)", "x healthy", "at least"):
        table.add_column(heading, justify="right" if heading else "left")
    for line in lines(outcome):
        least = "" if line.floor is None else f"{line.floor:.2f}"
        cells = (f"{line.network * 1e3:.0f}", f"{line.seconds * 1e3:.0f}", f"{line.ratio:.2f}", least)
        table.add_row(line.name, str(line.steps), *cells)
    return Group(table, _delays(outcome), _verdict(outcome))


def _delays(outcome: Outcome) -> Text:
    story = outcome.story
    parts = []
    for event in ("failover", "detected", "published", "switched"):
        delay = story.delay(event)
        if delay is not None:
            parts.append(f"{event} {delay * 1e3:.0f} ms")
    back = ""
    if story.all_returned:
        back = f" Back to normal {story.times['recovered'] - story.times['restored']:.1f} s after the NIC was restored."
    elif "restored" in story.times:
        back = " The run ended before the NIC had been tried again; until then its plan is used, which is right."
    note = "'At least' is what no schedule can beat; times are medians, and this machine's other load is in them."
    return Text(f"After the cap: {', '.join(parts)}.{back} {note}")


def _verdict(outcome: Outcome) -> Text:
    faults = outcome.faults()
    if faults:
        return Text("\n".join(f"FAILED: {fault}" for fault in faults), style="bold red")
    losses = outcome.story.losses
    return Text(
        f"OK: the job healed itself. Loss {losses[0]:.4f} to {losses[-1]:.4f}; all losses and weights are, bit for "
        f"bit, those of the same {len(losses)} steps on one host with nothing slow",
        style="bold green",
    )


def to_dict(outcome: Outcome) -> dict[str, Any]:
    """For JSON."""
    story = outcome.story
    return {
        "setup": setup_text(),
        "fraction": FRACTION,
        "nic": list(NIC),
        "network_floor": network_floor(),
        "table": [vars(line) for line in lines(outcome)],
        "seconds_after_the_cap": {name: story.delay(name) for name in story.times},
        "run": story.to_dict(),
        "reference_losses": outcome.reference_losses,
        "reference_fingerprint": outcome.reference_fingerprint,
        "contrast": outcome.contrast.to_dict(),
        "seconds": outcome.seconds,
        "faults": outcome.faults(),
    }


def write_trace(outcome: Outcome, path: Path) -> None:
    """A Chrome trace of every request of all ranks, with the events as marks (chrome://tracing, Perfetto)."""
    marks = [
        {
            "ph": "i",
            "s": "g",
            "name": event.name,
            "ts": event.at * 1e6,
            "pid": 0,
            "tid": "demo",
            "args": {"why": event.sentence},
        }
        for event in outcome.story.events
    ]
    path.write_text(json.dumps({"displayTimeUnit": "ms", "traceEvents": outcome.trace + marks}))
