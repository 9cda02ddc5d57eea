"""A training graph as text: what it assumes, what travels, when, where coflows meet, and who waits for whom."""

from __future__ import annotations

from collections import defaultdict

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from hermod.graph.layout import pieces
from hermod.graph.model import Kind, TrainingGraph
from hermod.graph.overlap import Case, Meeting, contentions
from hermod.graph.rows import rows_of, shown_ranks
from hermod.graph.sizes import parameters
from hermod.graph.timeline import Timeline

COLOURS = {"forward": "blue", "backward": "green", "EP": "red", "PP": "yellow", "DP": "magenta", "param": "cyan"}
_CASES = {
    Case.MICRO_BATCHES: "I: two micro-batches",
    Case.GRADIENTS: "II: DP under EP and PP",
    Case.EDGE: "III: the iteration's edge",
}


def about(graph: TrainingGraph, link_gbps: float) -> list[str]:
    """Returns what the graph is of, and all that its times rest on."""
    model, layout, gpu = graph.model, graph.layout, graph.gpu
    total, active = parameters(model)
    experts = f", {model.experts} experts of which a token takes {model.top_k}" if any(model.moe) else ""
    batches = "micro-batches" if layout.micro_batches > 1 else "micro-batch"
    lines = [
        f"{model.name}: {model.layers} layers{experts}; {total / 1e9:.1f} B parameters, {active / 1e9:.1f} B of them"
        " for a token",
        f"{layout.ranks} ranks, {layout.gpus_per_server} a server: pp {layout.pp} x dp {layout.dp} x ep {layout.ep}"
        f" x tp {layout.tp}, ZeRO {layout.zero}; layers of the stages: {_stages(graph)}",
        f"an iteration: {layout.micro_batches} {batches} of {layout.micro_batch_size} x {layout.sequence} tokens"
        f" on each of {layout.dp * layout.ep} replicas, {_schedule(graph)}",
        f"a GPU ({gpu.name}) computes {gpu.peak_flops / 1e12:g} TFLOP/s x {gpu.efficiency:g}; a network card carries"
        f" {link_gbps:g} Gb/s each way",
    ]
    if model.extra_layers:
        lines.append(f"left out: {model.extra_layers} extra layer that predicts further tokens")
    if model.experts % layout.ep:
        lines.append(f"{model.experts} experts do not divide by ep {layout.ep}: some ranks have one more")
    return lines


def _stages(graph: TrainingGraph) -> str:
    parts = pieces(graph.model, graph.layout)
    stages = ["+".join(str(len(part)) for part in parts[stage :: graph.layout.pp]) for stage in range(graph.layout.pp)]
    return ", ".join(stages)


def _schedule(graph: TrainingGraph) -> str:
    stages = graph.layout.virtual_stages
    kind = f"interleaved 1F1B ({stages} pieces a rank)" if stages > 1 else "1F1B"
    return f"{kind}, passes taking turns" if graph.layout.overlap else kind


def _titled(title: str, table: Table) -> Group:
    """A title of a table's own would wrap at the table's width."""
    return Group(Text(f"\n{title}:"), table)


def traffic(graph: TrainingGraph) -> RenderableType:
    """Returns what the first rank of each stage sends to other servers in the first iteration."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    table.add_column("stage")
    kinds = [kind for kind in Kind if kind is not Kind.COMPUTE]
    sums: defaultdict[tuple[int, Kind], list[float]] = defaultdict(list)
    shown = shown_ranks(graph.layout)
    for each in graph.activities:
        if each.iteration == 0 and each.flows:
            for rank in set(shown).intersection(each.ranks):
                sent = sum(size for source, _, size in each.flows if source == rank)
                if sent:
                    sums[rank, each.kind].append(sent)
    used = [kind for kind in kinds if any((rank, kind) in sums for rank in shown)]
    if not used:
        return "Nothing is sent to other servers."
    for kind in used:
        table.add_column(kind.value.upper(), justify="right")
    for stage, rank in enumerate(shown):
        cells = [sums.get((rank, kind), []) for kind in used]
        table.add_row(str(stage), *(f"{len(cell)} x {_size(sum(cell) / max(len(cell), 1))}" for cell in cells))
    return _titled("sent to other servers by a rank, in one iteration", table)


def milliseconds(seconds: float) -> str:
    """Returns a time with three figures, or all it has before the point."""
    return f"{seconds * 1e3:.0f} ms" if seconds >= 0.1 else f"{seconds * 1e3:.3g} ms"


def _size(count: float) -> str:
    return f"{count / 1e9:.2f} GB" if count >= 1e9 else f"{count / 1e6:.1f} MB"


def drawn(times: Timeline, width: int) -> Text:
    """Returns the timeline of a rank of each stage, `width` columns wide. Figures are micro-batches."""
    end = max(times.ends)
    columns = max(width - 17, 20)
    text = Text()
    before = -1
    for (rank, row), indices in rows_of(times.graph).items():
        stage = times.graph.layout.stage_of(rank)
        text.append(f"{f'stage {stage}' if stage != before else '':<8} {row:<8}")
        before = stage
        cells = [(" ", "")] * columns
        for index in indices:
            activity = times.graph.activities[index]
            first = int(times.starts[index] / end * columns)
            last = max(first + 1, round(times.ends[index] / end * columns))
            sign = "=" if activity.kind in (Kind.DP, Kind.PARAM) else str(activity.micro_batch % 10)
            style = COLOURS[row] + (" reverse" if activity.iteration else "")
            cells[first:last] = [(sign, style)] * (min(last, columns) - first)
        for sign, style in cells:
            text.append(sign, style)
        text.append("\n")
    scale = milliseconds(end)
    text.append(f"{'':<17}0{scale:>{columns - 1}}")
    return text


def cases(times: Timeline, found: list[Meeting]) -> RenderableType:
    """Returns where coflows meet, summed up."""
    if not found:
        return "No coflows meet."
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    table.add_column("case")
    table.add_column("types")
    table.add_column("pairs", justify="right")
    table.add_column("for example")
    table.add_column("one holds up the other by", justify="right")
    before = None
    for each in contentions(times, found):
        names = [times.graph.activities[index].name for index in (each.longest.first, each.longest.second)]
        marks = "'" * times.graph.activities[each.longest.second].iteration
        table.add_row(
            _CASES[each.case] if each.case is not before else "",
            " and ".join(kind.value.upper() for kind in each.kinds),
            str(each.count),
            f"{names[0]} | {names[1]}{marks}",
            f"{each.longest.seconds * 1e3:.2f} ms",
        )
        before = each.case
    return _titled("coflows that meet on a network card", table)


def waits(times: Timeline, rank: int) -> str:
    """Returns the graph around one rank: what it takes part in, and what each of it waits for.

    ValueError: the graph has no such rank.
    """
    graph, title = times.graph, f"rank {rank}"
    if not 0 <= rank < graph.layout.ranks:
        raise ValueError(f"there is no rank {rank}: choose 0 to {graph.layout.ranks - 1}")
    if graph.representatives:
        rank -= rank % graph.layout.stage_ranks
        title += f", as all ranks of stage {graph.layout.stage_of(rank)} (bytes are one rank's)"
    rows = [("#", "at ms", "type", "what", "takes", "waits for")]
    for index, each in enumerate(graph.activities):
        if rank in each.ranks:
            size = f"{each.seconds * 1e3:.2f} ms" if each.kind is Kind.COMPUTE else _size(each.bytes)
            names = ", ".join(f"#{other}" for other in each.after)
            name = each.name + "'" * each.iteration
            rows.append((str(index), f"{times.starts[index] * 1e3:.2f}", each.kind.value, name, size, names))
    # Laid out here: rich's Table takes a millisecond a row, and a rank has thousands.
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    line = "   ".join(f"{{:{side}{width}}}" for side, width in zip(">><<><", widths, strict=True))
    return "\n".join([f"\n{title}:", *(f" {line.format(*row)}".rstrip() for row in rows), ""])
