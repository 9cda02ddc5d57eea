"""The result of a cluster check as one HTML page that loads nothing else."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from theseus_common.units import format_duration, format_size
from theseus_py.check.cluster.advice import headline
from theseus_py.check.cluster.hosts import Host
from theseus_py.check.cluster.judges.gpus import Usual, shares_of, usual_rates
from theseus_py.check.cluster.result import LIBRARIES, Assumption, Result, Timing
from theseus_py.check.row import BAD, GOOD, Row
from theseus_py.diagnosis.network import rate_text
from theseus_py.perf.collectives import COLLECTIVES
from theseus_py.report import words
from theseus_py.report.frame import document, section, table
from theseus_py.report.markup import Html, join, tag

__all__ = ["page_of"]

_OPEN_HOSTS = 16
_LONGEST_NAME = 28
_BADGES = {GOOD: "fine", BAD: "slow"}


def page_of(result: Result) -> str:
    """Returns the page."""
    facts = f"Theseus {result.theseus} · {words.moment(result.time)} · took {format_duration(result.seconds)}"
    header = tag(
        "header",
        tag("p.job", "Theseus cluster check"),
        tag("h1" if result.passed else "h1.failed", headline(result)),
        *([tag("p.lead", _sentence(result.error))] if result.error else []),
        tag("p.quiet", facts),
    )
    main = tag(
        "main",
        header,
        section("What to do", _advice(result)),
        *([section("What to repair", _findings(result))] if result.findings else []),
        *([section("NICs and GPUs", _hosts(result))] if result.hosts else []),
        section("Parts of the check", _parts(result.parts)),
        *([section("Libraries side by side", _timings(result.timings))] if result.timings else []),
        section("What the models assume", _assumptions(result.assumptions)),
    )
    return document("Cluster check", main)


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}."


def _advice(result: Result) -> Html:
    lines = []
    if result.exclude:
        lines.append(tag("p", "Leave these hosts out: ", tag("code", f"--exclude={','.join(result.exclude)}")))
    if result.command:
        lines.append(tag("p", "Run your job with ", tag("code", result.command)))
    return join([*lines, tag("p.quiet", result.reason)])


def _findings(result: Result) -> Html:
    rows = [
        (
            tag("span.badge.was", "note") if each.severity == "note" else tag("span.badge.slow", "repair"),
            " ".join(filter(None, (each.host, each.nic, each.gpu))) or "the cluster",
            _sentence(each.text),
        )
        for each in result.findings
    ]
    return table("repairs", (), rows)


def _hosts(result: Result) -> Html:
    """Hosts with a fault come first."""
    states = {
        (each.host, each.nic or each.gpu): "was" if each.severity == "note" else "slow"
        for each in result.findings[::-1]
    }
    faulty, usual = result.faulty_hosts, usual_rates(result.hosts)
    hosts = sorted(result.hosts, key=lambda host: host.name not in faulty)
    rows = [_host(host, states, usual) for host in hosts]
    style = f"--letters:{min(max(len(host.name) for host in hosts), _LONGEST_NAME)}"
    legend = "A NIC shows its slower direction" + (", and a GPU its lowest rate over its peers'" if usual else "")
    shown = [tag("p.legend", f"{legend}."), tag("div.tiles", *rows[:_OPEN_HOSTS], style=style)]
    if rest := rows[_OPEN_HOSTS:]:
        shown.append(tag("details", tag("summary", f"{len(rest):,} more"), tag("div.tiles", *rest, style=style)))
    return join(shown)


def _host(host: Host, states: Mapping[tuple[str, str], str], usual: Usual) -> Html:
    def tile(part: str, name: str, detail: str) -> Html:
        state = states.get((host.name, part)) or states.get(("", part)) or ("fine" if detail else "was")
        return tag(f"span.tile.{state}", tag("b", name), tag("small", detail or "no rate"), title=part)

    tiles = [
        tile(nic.name, nic.name, rate_text(min(nic.sends, nic.receives)) if nic.sends else "") for nic in host.nics
    ]
    for place, gpu in enumerate(host.gpus):
        shares = shares_of(gpu, place, usual).values()
        tiles.append(tile(gpu.pci, f"GPU {place}", words.percent(min(shares)) if shares else ""))
    return tag("div.host", tag("span.name", words.name(host.name, _LONGEST_NAME)), tag("span.nics", *tiles))


def _parts(parts: Sequence[Row]) -> Html:
    rows = [
        (tag(f"span.badge.{_BADGES.get(row.verdict, 'was')}", row.verdict), row.part, row.in_words()) for row in parts
    ]
    return table("repairs", (), rows, name="parts", open_rows=12)


def _timings(timings: Sequence[Timing]) -> Html:
    def cell(timing: Timing, library: str) -> str:
        if (seconds := timing.seconds.get(library)) is None:
            return ""
        rate = timing.bytes / seconds * COLLECTIVES[timing.collective].bus_factor(timing.ranks)
        return f"{format_duration(seconds)}, {rate / 1e9:.3g} GB/s"

    rows = [
        (f"{each.collective} {format_size(each.bytes)}", *(cell(each, key) for key in LIBRARIES)) for each in timings
    ]
    legend = tag(
        "p.legend", f"Time and bus bandwidth on {timings[0].ranks:,} GPUs. One further call of each was checked."
    )
    return join([legend, table("timings", ("Collective", *LIBRARIES.values()), rows, open_rows=len(rows))])


def _assumptions(assumptions: Sequence[Assumption]) -> Html:
    def value(number: float | None, unit: str) -> str:
        if number is None:
            return "not measured"
        return format_duration(number) if unit == "s" else f"{number / 1e9:.3g} GB/s"

    rows = [(each.name, value(each.assumed, each.unit), value(each.measured, each.unit)) for each in assumptions]
    legend = tag("p.legend", "Modelled figures hold here only as far as the two columns agree.")
    return join([legend, table("assumptions", ("Model", "Assumed", "Measured, median"), rows, open_rows=len(rows))])
