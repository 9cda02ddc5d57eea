"""The demo's main picture: the same job under the same cap, with healing and without. Needs matplotlib."""

from __future__ import annotations

from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from theseus_py.demo.healing.run import FRACTION, LAYOUT, Outcome
from theseus_py.demo.healing.story import WARM_UP, Story

_RED, _BLUE, _INK, _QUIET, _SHADE = "#c92f3a", "#2160d4", "#1b2230", "#5d6779", "#fdeeee"


def write_picture(outcome: Outcome, path: Path) -> None:
    """Writes a PNG with both runs side by side, on the same scales. Each bar is one measured iteration."""
    figure = Figure(figsize=(12, 4.8))
    FigureCanvasAgg(figure)
    left, right = figure.subplots(1, 2, sharex=True, sharey=True)
    figure.subplots_adjust(left=0.065, right=0.985, top=0.68, bottom=0.12, wspace=0.06)
    title = f"One of {LAYOUT.hosts * LAYOUT.rails} NICs drops to {100 * FRACTION:.0f} % of its speed during training"
    figure.text(0.065, 0.925, title, fontsize=17, weight="bold", color=_INK)
    remark = f"Two measured runs on {LAYOUT.hosts} emulated hosts. The job is not told. Each bar is one iteration."
    figure.text(0.065, 0.87, remark, fontsize=10.5, color=_QUIET)
    contrast, story = outcome.contrast, outcome.story
    _draw_run(left, contrast, "Without healing", _RED)
    _draw_run(right, story, "With Theseus", _BLUE)
    steps, capped = contrast.steps[0][WARM_UP:], contrast.times["capped"]
    first, last = steps[0].begin - capped, steps[-1].end - capped
    ours = [step for step in story.steps[0][WARM_UP:] if first <= step.begin - story.times["capped"] <= last]
    top = 1.3e3 * max(step.seconds for step in [*steps, *ours])
    left.set(xlim=(first, last), ylim=(0, top))
    left.set_ylabel("iteration (ms)", color=_QUIET)
    if (delay := story.delay("switched")) is not None:
        right.annotate(
            f"all ranks run a new plan\nafter {delay:.1f} s",
            (delay, min(1e3 * (story.phases()[2].median("seconds") or 0), top)),
            (delay + 0.5, 0.62 * top),
            color=_BLUE,
            bbox={"boxstyle": "round", "facecolor": "white", "edgecolor": "none"},
            arrowprops={"arrowstyle": "->", "color": _BLUE, "relpos": (0.1, 0)},
        )
    figure.savefig(path, dpi=110)


def _draw_run(axes: Axes, story: Story, name: str, colour: str) -> None:
    steps, capped = story.steps[0][WARM_UP:], story.times["capped"]
    lasted = story.times.get("restored", steps[-1].end) - capped
    axes.axvspan(0, lasted, color=_SHADE, lw=0)
    where = axes.get_xaxis_transform()
    axes.text(lasted / 2, 0.93, "the NIC is slow", transform=where, ha="center", color=_QUIET, clip_on=True)
    axes.bar(
        [step.begin - capped for step in steps],
        [step.seconds * 1e3 for step in steps],
        [step.seconds for step in steps],
        align="edge",
        color=colour,
        edgecolor="white",
    )
    axes.text(0, 1.13, name, transform=axes.transAxes, fontsize=14, weight="bold", color=colour)
    axes.text(0, 1.04, _cost(story), transform=axes.transAxes, fontsize=11, color=_INK)
    axes.set_xlabel("seconds since the NIC got slow", color=_QUIET)
    axes.spines[["top", "right"]].set_visible(False)
    axes.spines[["left", "bottom"]].set_color(_QUIET)
    axes.tick_params(colors=_QUIET)


def _cost(story: Story) -> str:
    """Of all iterations under the cap, so also of those before the switch."""
    healthy, *later = story.phases()
    slow = [step.seconds for phase in later[:2] for step in phase.steps]
    if not slow or not healthy.steps:
        return ""
    ratio = sum(slow) / len(slow) / (healthy.median("seconds") or 1)
    return f"{len(slow)} iterations while it is slow, on average {ratio:.1f} times as long"
