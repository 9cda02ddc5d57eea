"""`theseus explain COLLECTIVE`: which algorithm a request would run on, and why."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated, ClassVar, NamedTuple

import typer
from rich import box
from rich.table import Table
from rich.text import Text

from theseus_py.cli.communicators import tuning_tables
from theseus_py.cli.console import Failure, core, out, say
from theseus_py.cli.jobs import JobOption, agent_of

if TYPE_CHECKING:
    from resccl.fabric import Fabric
    from theseus_py.gpu_model import Gpus, Prediction


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("explain")(explain)


def explain(  # lizard forgives: its parameters are the command's options
    collective: Annotated[str, typer.Argument(help="AllReduce, AllGather, ReduceScatter, Broadcast...")],
    size: Annotated[
        str, typer.Option("--bytes", "-b", help="Size of the request, as in theseus perf.", metavar="SIZE")
    ] = "1M",
    ranks: Annotated[int | None, typer.Option("--ranks", help="Ranks in the communicator. Default: 2.")] = None,
    hosts: Annotated[
        int | None, typer.Option("--hosts", help="Number of hosts; repeats the one host of --topology. Default: 1.")
    ] = None,
    rails: Annotated[int | None, typer.Option("--rails", help="Network rails per rank. Default: 1.")] = None,
    topology: Annotated[
        str | None,
        typer.Option(
            "--topology",
            "-t",
            help="Take ranks, hosts, rails and GPUs from a file as for theseus topo; here for this machine.",
            metavar="FILE",
        ),
    ] = None,
    ranks_per_host: Annotated[
        int | None, typer.Option("--ranks-per-host", help="With --topology. Default: every GPU, or one process.")
    ] = None,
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
    if topology is None and ranks_per_host is not None:
        raise Failure("--ranks-per-host needs --topology; without one, use --ranks", exit_code=2)
    if topology is not None and ranks is not None:
        raise Failure("--topology gives the ranks; change them with --hosts and --ranks-per-host", exit_code=2)
    if topology is None:
        machine = _Machine(2 if ranks is None else ranks, 1 if hosts is None else hosts, 1, None, [])
    else:
        machine = _machine_of(topology, hosts, ranks_per_host, gpu is None)
    layout = Imagined(machine.ranks, machine.hosts, machine.rails if rails is None else rails)
    number = Collective.of(name)
    bytes_asked = parse_size(size)
    native = core()
    from theseus_py import gpu_model
    from theseus_py.settings import setting

    wanted = algo if algo is not None else setting("THESEUS_ALGO")
    gpus = machine.gpus if gpu is None else gpu_model.NAMED.get(gpu.lower())
    if gpu is not None and gpus is None:
        raise Failure(f"--gpu: there is no model of '{gpu}'; there are {', '.join(gpu_model.NAMED)}", exit_code=2)
    if gpus is not None and machine.gpus is not None:
        gpus = gpus._replace(nic_rate=machine.gpus.nic_rate)
    found = native.explain(int(number), bytes_asked, layout.ranks, layout.hosts, layout.rails, wanted, gpus)

    shape = layout.describe() if topology is None else layout.describe().replace("virtual ", "")
    say(f"{name}, {size}, {shape}" + (f", {gpu or _gpu_text(gpus)} (modelled, not measured)" if gpus else ""))
    for note in machine.notes:
        say(f"note: {note}")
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


class _Machine(NamedTuple):
    ranks: int
    hosts: int
    rails: int
    gpus: Gpus | None
    notes: list[str]


def _machine_of(topology: str, hosts: int | None, ranks_per_host: int | None, with_gpus: bool) -> _Machine:
    from resccl.fabric.gpus import LINKS_NOTE
    from resccl.fabric.option import fabric_named
    from resccl.fabric.show import UNNAMED_NOTE, notes_of

    fabric = fabric_named(topology).repeated(hosts, ranks_per_host)
    notes = [note for note in notes_of(fabric) if with_gpus or not note.startswith((LINKS_NOTE, UNNAMED_NOTE))]
    sizes = set(map(len, fabric.ranks_of_host))
    if max(sizes) - min(sizes) > 1:
        notes.append("the hosts have different numbers of ranks, and are taken to share them evenly")
    if fabric.has_gpus and not all(host.has_gpus for host in fabric.hosts):
        notes.append("some hosts have no GPUs, and are taken to have them too")
    gpus = gpus_of(fabric) if fabric.has_gpus and with_gpus else None
    if gpus is not None and len(fabric.hosts) > 1:
        notes.append("selection uses the speed of the slowest NIC, and its own speeds inside a host")
    elif fabric.has_gpus or len(fabric.hosts) > 1:
        notes.append("selection uses its own speeds for this kind of machine, not those of the topology")
    return _Machine(fabric.ranks, len(fabric.hosts), fabric.rails, gpus, notes)


def gpus_of(fabric: Fabric) -> Gpus:
    """Returns the oldest GPUs of a topology. They are on NVLink if that, or xGMI, connects all of each host."""
    from theseus_py.gpu_model import Gpus

    hosts = [host for host in fabric.hosts if host.has_gpus]
    several = [host for host in hosts if len(host.ranks) > 1] or hosts
    gpus = Gpus(min(host.likely_sm for host in hosts), all(host.has_gpu_links for host in several))
    if len(fabric.hosts) == 1:
        return gpus
    rails = {(host, nic) for host in set(hosts) for rank in range(len(host.ranks)) for nic in host.rails_of(rank)}
    return gpus._replace(nic_rate=min((host.nic_speed(nic) for host, nic in rails), default=0))


def _gpu_text(gpus: Gpus) -> str:
    return f"GPUs of compute capability {gpus.sm / 10} on {'NVLink' if gpus.nvlink else 'PCIe'}"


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
