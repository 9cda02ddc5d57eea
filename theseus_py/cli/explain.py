"""`theseus explain COLLECTIVE`: which algorithm a request would run on, and why."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated, ClassVar

import typer
from rich import box
from rich.table import Table
from rich.text import Text

from theseus_py.cli.communicators import tuning_tables
from theseus_py.cli.console import Failure, core, out
from theseus_py.cli.jobs import JobOption, agent_of

if TYPE_CHECKING:
    from theseus_py.gpu_model import Prediction


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("explain")(explain)


def explain(
    collective: Annotated[str, typer.Argument(help="AllReduce, AllGather, ReduceScatter, Broadcast...")],
    size: Annotated[
        str, typer.Option("--bytes", "-b", help="Size of the request, as in theseus perf.", metavar="SIZE")
    ] = "1M",
    ranks: Annotated[int, typer.Option("--ranks", help="Ranks in the communicator.")] = 2,
    hosts: Annotated[int, typer.Option("--hosts", help="Number of hosts.")] = 1,
    rails: Annotated[int, typer.Option("--rails", help="Network rails per host.")] = 1,
    algo: Annotated[
        str | None, typer.Option("--algo", help="Algorithms to allow, like THESEUS_ALGO (the default).", metavar="LIST")
    ] = None,
    gpu: Annotated[
        str | None,
        typer.Option("--gpu", help="Model GPUs: v100, a100, h100, b200, a100-pcie or h100-pcie.", metavar="NAME"),
    ] = None,
    measured: Annotated[
        bool,
        typer.Option("--measured", help="Show what the tuner of a running job has measured, for all sizes."),
    ] = False,
    job: JobOption = "",
) -> None:
    """Show which algorithm a request would use, the other candidates, and the reasons."""
    from theseus_common.collectives import collective_named
    from theseus_common.units import parse_size
    from theseus_py.dtypes import Collective
    from theseus_py.spawn import Layout

    class Imagined(Layout):
        """No rank is started, so only the library's own limits apply."""

        _LIMITS: ClassVar[dict[str, int]] = {"ranks": 1 << 16, "hosts": 1 << 16, "rails": 64}

    name = collective_named(collective.removesuffix("_perf"))
    if measured or job:
        _show_measured(name, job)
        return
    layout = Imagined(ranks, hosts, rails)
    number = Collective.of(name)
    bytes_asked = parse_size(size)
    native = core()
    from theseus_py import gpu_model
    from theseus_py.settings import setting

    wanted = algo if algo is not None else setting("THESEUS_ALGO")
    gpus = None if gpu is None else gpu_model.NAMED.get(gpu.lower())
    if gpu is not None and gpus is None:
        raise Failure(f"--gpu: there is no model of '{gpu}'; there are {', '.join(gpu_model.NAMED)}", exit_code=2)
    found = native.explain(int(number), bytes_asked, layout.ranks, layout.hosts, layout.rails, wanted, gpus)

    out.print(f"{name}, {size}, {layout.describe()}" + (f", {gpu} (modelled, not measured)" if gpus else ""))
    chosen = found["chosen"]
    if not chosen:
        out.print(found["reason"])
        return
    out.print(Text.assemble("chosen: ", (chosen, "bold green"), f" ({found['reason']})"))
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    table.add_column("algorithm")
    table.add_column("predicted", justify="right")
    table.add_column("why")
    for algorithm, usable, score, reason in sorted(found["candidates"], key=lambda each: (not each[1], each[2])):
        predicted = _time_text(score) if usable else "not usable"
        table.add_row(algorithm, predicted, reason, style="bold" if algorithm == chosen else None)
    out.print(table)
    if gpus is not None and layout.hosts == 1 and layout.ranks <= 64:
        out.print(_kernel_text(gpu_model.predict(name, bytes_asked, layout.ranks, gpus, chosen)))


def _kernel_text(found: Prediction) -> str:
    kernel, time = found.kernel, found.time
    return (
        f"protocol: {'LL' if kernel.code.ll else 'Simple'}, thread blocks: {kernel.blocks:.0f}, "
        f"steps: {len(kernel.steps)}, micro-batches: {math.ceil(kernel.batches)}\n"
        f"a micro-batch takes {_time_text(time.block_seconds)} of a thread block, "
        f"and {_time_text(time.link_seconds)} of the links"
    )


def _show_measured(collective: str, job: str) -> None:
    with agent_of(job) as agent:
        tables = tuning_tables(agent.status()["communicators"], collective)
        if not tables:
            raise Failure(
                f"job '{agent.job}' has measured no {collective} on this host: start it with THESEUS_TUNE=1, "
                "or wait until it has made such requests"
            )
    for table in tables:
        out.print(table)


def _time_text(seconds: float) -> str:
    if seconds < 1e-3:
        return f"{seconds * 1e6:.1f} us"
    return f"{seconds * 1e3:.2f} ms" if seconds < 1 else f"{seconds:.2f} s"
