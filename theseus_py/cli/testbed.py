"""`theseus testbed`: a cluster of network namespaces on this machine, and jobs that run in it."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import TYPE_CHECKING, Annotated, Any

import typer

from theseus_py.cli.console import Failure, out

if TYPE_CHECKING:
    from theseus_py.testbed import Testbed

app = typer.Typer(name="testbed", help="Clusters on this machine, with NICs that can be capped.", no_args_is_help=True)
Name = Annotated[str, typer.Option("--name", help="Name of the testbed.", metavar="NAME")]

_INTERRUPT_SECONDS = 2.0  # for a command to restore the terminal, before it is killed


def register(parent: typer.Typer) -> None:
    """Adds the command group."""
    for command in (up, cap, status, down):
        app.command()(command)
    ends_in_a_command = {"ignore_unknown_options": True, "allow_interspersed_args": False}
    app.command("run", context_settings=ends_in_a_command)(run)
    app.command("exec", context_settings=ends_in_a_command)(execute)
    parent.add_typer(app)


@app.callback()
def _group() -> None:
    """Run clusters of network namespaces on this machine. Needs root or unprivileged user namespaces."""


def up(
    hosts: Annotated[int, typer.Option("--hosts", help="Hosts.")] = 4,
    nics: Annotated[int, typer.Option("--nics", help="NICs per host; NICs with the same number share a switch.")] = 4,
    rate: Annotated[
        str, typer.Option("--rate", help="Rate of each NIC in each direction: 200mbit, 1gbit, or none for no limit.")
    ] = "200mbit",
    priorities: Annotated[
        bool, typer.Option("--priorities", help="Serve packets in strict order of their DSCP, CS7 first.")
    ] = False,
    leaves: Annotated[
        int, typer.Option("--leaves", help="Number of leaf switches; hosts are distributed over them.")
    ] = 1,
    spines: Annotated[int, typer.Option("--spines", help="Number of spine switches that connect the leaves.")] = 1,
    trunk: Annotated[str, typer.Option("--trunk", help="Rate of each link between leaf and spine.")] = "none",
    name: Name = "default",
    ring: Annotated[
        bool, typer.Option("--ring", help="Cable the hosts in a ring, with no switch; needs --nics 2.")
    ] = False,
) -> None:
    """Create a testbed. It stays up until `theseus testbed down`."""
    from theseus_py.testbed import Shape, Testbed, parse_rate

    shape = Shape(hosts, nics, parse_rate(rate), priorities, leaves, spines, parse_rate(trunk), ring)
    with _opened(lambda: Testbed.up(name, shape)):
        out.print(f"testbed '{name}' is up: {shape.describe()}")


def run(
    command: Annotated[list[str], typer.Argument(help="The program and its arguments.", metavar="CMD...")],
    hosts: Annotated[
        str | None, typer.Option("--hosts", help="Hosts to run on, e.g. 0,2-3 (default: all).", metavar="HOSTS")
    ] = None,
    ranks_per_host: Annotated[int, typer.Option("--ranks-per-host", "-L", help="Ranks on each host.")] = 1,
    own_nics: Annotated[bool, typer.Option("--own-nics", help="Divide a host's NICs among its ranks.")] = False,
    name: Name = "default",
) -> None:
    """Run a job with one rank per host and torchrun's variables set. Output lines are prefixed with the rank.

    The job stops when a rank fails, or on Ctrl-C.
    """
    with _attach(name) as bed:
        chosen = None if hosts is None else _numbers(hosts)
        bed.launch(command, hosts=chosen, ranks_per_host=ranks_per_host, own_nics=own_nics).wait()


def execute(
    command: Annotated[list[str], typer.Argument(help="The program and its arguments.", metavar="CMD...")],
    host: Annotated[int, typer.Option("--host", help="The host's number, from 0.")] = 0,
    name: Name = "default",
) -> None:
    """Run one command on a host, such as `theseus top`, which finds only its own host's agents.

    The command gets this shell's environment, input and output, and its exit status is passed on.
    """
    from theseus_py.testbed.job import host_environment

    with _attach(name) as bed:
        process = bed.start(host, command, environment=host_environment(), stdin=0)
        try:
            status = process.wait()
        except KeyboardInterrupt:  # it has a session of its own, which the terminal does not signal
            process.send_signal(signal.SIGINT)
            with suppress(TimeoutError):
                process.wait(_INTERRUPT_SECONDS)
            raise
    raise typer.Exit(status if status >= 0 else 128 - status)


def cap(
    host: Annotated[str, typer.Argument(help="The host: 1 or host1.")],
    nic: Annotated[str, typer.Argument(help="The NIC: 2 or eth2.")],
    fraction: Annotated[float, typer.Argument(help="Fraction of the NIC's rate, from 0 to 1.")],
    direction: Annotated[str, typer.Option("--direction", help="both, out (of the host) or in.")] = "both",
    name: Name = "default",
) -> None:
    """Limit a NIC's rate, also while jobs run: 1 restores it, 0 stops it."""
    numbers = _number_of("host", host, "host"), _number_of("NIC", nic, "eth")
    with _attach(name) as bed:
        bed.cap(*numbers, fraction, direction)


def _number_of(what: str, text: str, prefix: str) -> int:
    if not (number := text.removeprefix(prefix)).isdecimal():
        raise ValueError(f"invalid {what} '{text}': expected e.g. 2 or {prefix}2")
    return int(number)


def status(name: Name = "default") -> None:
    """Show a testbed's shape, its processes and its capped NICs."""
    with _attach(name) as bed:
        found = bed.status()
        out.print(f"testbed '{name}': {bed.shape.describe()}; {found['processes']} processes; daemon {found['pid']}")
        for line in _cap_lines(found):
            out.print(line)


def down(name: Name = "default") -> None:
    """Take a testbed down, with everything that runs in it."""
    with _attach(name) as bed:
        bed.down()
    out.print(f"testbed '{name}' is down")


def _attach(name: str) -> AbstractContextManager[Testbed]:
    from theseus_py.testbed import Testbed

    return _opened(lambda: Testbed.attach(name))


@contextmanager
def _opened(open_testbed: Callable[[], Testbed]) -> Iterator[Testbed]:
    """Yields the testbed, and turns its errors and those of its jobs into Failure."""
    from theseus_py.testbed import JobFailed, TestbedError

    try:
        with open_testbed() as bed:
            yield bed
    except (TestbedError, JobFailed) as error:
        raise Failure(str(error)) from error


def _numbers(text: str) -> list[int]:
    """Host numbers of "0,2-3"."""
    numbers: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"\s*(\d+)(?:-(\d+))?\s*", part)
        if match is None:
            raise ValueError(f"invalid host list '{text}': expected e.g. 0,2-3")
        numbers += range(int(match[1]), int(match[2] or match[1]) + 1)
    return numbers


def _cap_lines(found: dict[str, Any]) -> list[str]:
    """One line for each NIC that is not at its full rate."""
    return [
        f"host {host} eth{nic}: {outward:g} of its rate out, {inward:g} in"
        for host, nics in enumerate(found["caps"])
        for nic, (outward, inward) in enumerate(nics)
        if (outward, inward) != (1, 1)
    ]
