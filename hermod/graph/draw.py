"""A picture of a training graph: every stage over time, and the three cases of overlap enlarged."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from hermod.graph.layout import pieces
from hermod.graph.model import Kind
from hermod.graph.overlap import Case, Meeting
from hermod.graph.rows import ROWS, rows_of, short_name, shown_ranks
from hermod.graph.timeline import Timeline

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_COLOURS = {
    "forward": "#9db8d9",
    "backward": "#a9cfa4",
    "EP": "#d9534f",
    "PP": "#e8a33d",
    "DP": "#7d68b0",
    "param": "#4fa3a5",
}
_MARK = "#c00000"
_MAX_LANES = 4
_TITLES = {
    Case.MICRO_BATCHES: "Case I: EP and PP of two micro-batches",
    Case.GRADIENTS: "Case II: DP under EP and PP",
    Case.EDGE: "Case III: the next iteration under DP",
}


def draw(file: Path, times: Timeline, found: list[Meeting]) -> None:
    """Writes the picture; the ending says what it is. Needs matplotlib.

    ValueError: another ending than .png or .svg. ModuleNotFoundError: matplotlib is not installed.
    """
    if file.suffix not in (".png", ".svg"):
        raise ValueError(f"{file}: pictures end in .png or .svg")
    try:
        import matplotlib
    except ModuleNotFoundError:
        raise ModuleNotFoundError("pictures need matplotlib: pip install matplotlib") from None
    matplotlib.use("Agg")
    from matplotlib import pyplot

    rows = rows_of(times.graph)
    examples = _examples(times, found)
    height = 1.2 + 0.16 * len(rows)
    with matplotlib.rc_context({"svg.hashsalt": "hermod", "font.size": 8}):
        figure = pyplot.figure(figsize=(14, height + (3.8 if examples else 0)), layout="constrained")
        grid = figure.add_gridspec(
            2 if examples else 1, max(len(examples), 1), height_ratios=[height, 3.6][: 1 + bool(examples)]
        )
        overview = figure.add_subplot(grid[0, :])
        _draw_stages(overview, times, rows)
        for place, meeting in enumerate(examples):
            left, right = _window(times, meeting)
            _draw_case(figure.add_subplot(grid[1, place]), times, rows, meeting, (left, right))
            _mark_window(overview, rows, meeting, (left, right))
        figure.savefig(file, dpi=130, metadata={"Date": None} if file.suffix == ".svg" else None)
        pyplot.close(figure)


def _examples(times: Timeline, found: list[Meeting]) -> list[Meeting]:
    """Returns for each case the meeting on a rank that is shown in which most is at stake."""
    shown = set(shown_ranks(times.graph.layout))
    examples = []
    for case in Case:
        here = [each for each in found if each.case is case and each.card[0] in shown]
        if here:
            examples.append(max(here, key=lambda each: _worth(times, each)))
    return examples


def _worth(times: Timeline, meeting: Meeting) -> tuple[bool, float, float]:
    """Two types tell more than one; then counts what is at stake, then how soon the first is needed."""
    first, second = (times.graph.activities[index].kind for index in (meeting.first, meeting.second))
    return first is not second, round(meeting.seconds, 6), -times.needed[meeting.first]


def _draw_stages(axes: Axes, times: Timeline, rows: dict[tuple[int, str], list[int]]) -> None:
    layout = times.graph.layout
    for place, ((_, row), indices) in enumerate(rows.items()):
        for iteration in {times.graph.activities[index].iteration for index in indices}:
            bars = [
                (times.starts[index] * 1e3, (times.ends[index] - times.starts[index]) * 1e3)
                for index in indices
                if times.graph.activities[index].iteration == iteration
            ]
            # The next iteration is darker.
            edge = "#333333" if iteration == times.graph.iterations else "none"
            axes.broken_barh(bars, (place - 0.45, 0.9), facecolors=_COLOURS[row], edgecolor=edge, linewidth=0.5)
        if row in ("forward", "backward"):
            _number_micro_batches(axes, times, place, indices, _COLOURS[row])
    _label_rows(axes, [(f"stage {layout.stage_of(rank)}", row) for rank, row in rows])
    axes.set_xlim(0, max(times.ends) * 1e3)
    axes.set_xlabel("ms, if no coflow holds up another")
    axes.set_title(
        f"{times.graph.model.name}: the first rank of each stage", loc="left", fontsize=10, pad=14, parse_math=False
    )


def _number_micro_batches(axes: Axes, times: Timeline, place: int, indices: list[int], colour: str) -> None:
    spans: dict[tuple[int, int, int], tuple[float, float]] = {}
    parts = pieces(times.graph.model, times.graph.layout)
    piece_of = {layer: piece for piece, part in enumerate(parts) for layer in part}
    for index in indices:
        each = times.graph.activities[index]
        key = (each.iteration, each.micro_batch, piece_of[each.layer])
        start, end = spans.get(key, (times.starts[index], times.ends[index]))
        spans[key] = (min(start, times.starts[index]), max(end, times.ends[index]))
    for (_, micro_batch, _), (start, end) in spans.items():
        axes.broken_barh(
            [(start * 1e3, (end - start) * 1e3)], (place - 0.45, 0.9), color=colour, alpha=0.3, linewidth=0
        )
        if end - start > 0.008 * max(times.ends):
            middle = (start + end) / 2 * 1e3
            axes.text(middle, place, str(micro_batch), ha="center", va="center", fontsize=6, clip_on=True)


def _label_rows(axes: Axes, labels: list[tuple[str, str]]) -> None:
    names = []
    for place, (stage, row) in enumerate(labels):
        first = place == 0 or labels[place - 1][0] != stage
        names.append(f"{stage}   {row}" if first else row)
        if first and place:
            axes.axhline(place - 0.5, color="#bbbbbb", linewidth=0.6)
    axes.set_yticks(range(len(names)), names, fontsize=7)
    axes.tick_params(axis="y", length=0)
    axes.set_ylim(len(names) - 0.5, -0.5)
    for side in ("top", "right", "left"):
        axes.spines[side].set_visible(False)


def _window(times: Timeline, meeting: Meeting) -> tuple[float, float]:
    """Returns a stretch of time around a meeting, wide enough to see both coflows and what comes next."""
    lengths = [times.ends[index] - times.starts[index] for index in (meeting.first, meeting.second)]
    around = 3 * max(meeting.seconds, min(lengths))
    start = min(meeting.start, times.starts[meeting.second])
    return max(start - around, 0), start + 2 * around


def _mark_window(
    axes: Axes, rows: dict[tuple[int, str], list[int]], meeting: Meeting, window: tuple[float, float]
) -> None:
    from matplotlib.patches import Rectangle

    places = [place for place, (rank, _) in enumerate(rows) if rank == meeting.card[0]]
    corner = (window[0] * 1e3, places[0] - 0.5)
    width = (window[1] - window[0]) * 1e3
    axes.add_patch(Rectangle(corner, width, len(places), fill=False, edgecolor=_MARK, linewidth=1.2, zorder=5))
    axes.text(corner[0], corner[1], meeting.case.value, color=_MARK, fontsize=9, weight="bold", va="bottom", zorder=6)


def _draw_case(
    axes: Axes,
    times: Timeline,
    rows: dict[tuple[int, str], list[int]],
    meeting: Meeting,
    window: tuple[float, float],
) -> None:
    """Draws one rank's bars, the slack behind each coflow, and arrows to what waits for it."""
    left, right = window
    here = [row for row in ROWS if (meeting.card[0], row) in rows]
    places: dict[int, tuple[float, float]] = {}  # middle and height of each bar
    for place, row in enumerate(here):
        seen = [
            index
            for index in rows[meeting.card[0], row]
            if times.starts[index] < right and _last_sight(times, index) > left
        ]
        lanes = _lanes(times, seen)
        height = 0.84 / (1 + max(lanes.values(), default=0))
        for index, lane in lanes.items():
            places[index] = (place - 0.42 + height * (lane + 0.5), height)
            _draw_bar(axes, times, index, places[index], row, index in (meeting.first, meeting.second), window)
    for index in places:
        for other in times.graph.activities[index].after:
            if other in places and left < times.ends[other] <= times.starts[index] < right:
                _draw_arrow(axes, times, other, index, places)
    _label_rows(axes, [("", row) for row in here])
    axes.set_xlim(left * 1e3, right * 1e3)
    stage = times.graph.layout.stage_of(meeting.card[0])
    axes.set_title(f"{_TITLES[meeting.case]} (stage {stage})", loc="left", fontsize=8.5, color=_MARK)
    axes.set_xlabel("ms; pale: how late it may be")


def _last_sight(times: Timeline, index: int) -> float:
    computes = times.graph.activities[index].kind is Kind.COMPUTE
    return times.ends[index] if computes else times.needed[index]


def _lanes(times: Timeline, indices: list[int]) -> dict[int, int]:
    """Gives what is under way at the same time lanes of its own; what would need too many is left out."""
    lanes: dict[int, int] = {}
    free: list[float] = []
    for index in sorted(indices, key=lambda each: (times.needed[each], times.starts[each])):
        start = times.starts[index]
        lane = next((lane for lane, since in enumerate(free) if since <= start + 1e-9), len(free))
        if lane < _MAX_LANES:
            free[lane : lane + 1] = [_last_sight(times, index)]
            lanes[index] = lane
    return lanes


def _draw_bar(
    axes: Axes,
    times: Timeline,
    index: int,
    place: tuple[float, float],
    row: str,
    marked: bool,
    window: tuple[float, float],
) -> None:
    start, end, last = (1e3 * when for when in (times.starts[index], times.ends[index], _last_sight(times, index)))
    left, right = (1e3 * each for each in window)
    middle, height = place
    axes.barh(middle, last - start, left=start, height=height, color=_COLOURS[row], alpha=0.3, linewidth=0)
    axes.barh(middle, end - start, left=start, height=height, color=_COLOURS[row], edgecolor="white", linewidth=0.5)
    if marked:
        axes.barh(middle, last - start, left=start, height=height, fill=False, edgecolor=_MARK, linewidth=1.6, zorder=4)
    seen = min(last, right) - max(start, left)
    if seen > 0.035 * (right - left):
        text = short_name(times.graph.activities[index])
        where = max(start, left) + seen / 2
        axes.text(
            where, middle, text, ha="center", va="center", fontsize=7 if height > 0.3 else 6, zorder=5, clip_on=True
        )


def _draw_arrow(axes: Axes, times: Timeline, source: int, target: int, places: dict[int, tuple[float, float]]) -> None:
    from matplotlib.patches import FancyArrowPatch

    (above, above_height), (below, below_height) = places[source], places[target]
    if round(above) == round(below):  # of the same row: the bars say it
        return
    sign = 1 if below > above else -1
    begin = (times.ends[source] * 1e3, above + sign * above_height / 2)
    end = (times.starts[target] * 1e3, below - sign * below_height / 2)
    arrow = FancyArrowPatch(
        begin, end, arrowstyle="-|>", color="#555555", linewidth=0.6, mutation_scale=6, shrinkA=0, shrinkB=0, zorder=6
    )
    axes.add_patch(arrow)
