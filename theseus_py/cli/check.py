"""`theseus check`: tries Theseus's GPU path on this machine and remembers the verdict; in a job, also the network."""

from __future__ import annotations

import math
from collections import Counter
from typing import Annotated

import typer

from theseus_py import check as checks
from theseus_py.check.network import check_network
from theseus_py.cli.console import Failure, err, say, warn
from theseus_py.drop_in import has_driver
from theseus_py.launch import Place, launched
from theseus_py.settings import environment, setting


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("check")(check)


def check(
    time_limit: Annotated[
        float, typer.Option("--time-limit", help="Seconds after which the check has failed.", metavar="SECONDS")
    ] = checks.TIME_LIMIT,
) -> None:
    """Try Theseus's kernels on this machine's GPUs. Beside a real NCCL, the tuner uses them only after a pass.

    Started by torchrun, mpirun or srun, it first tries the network between the ranks, with a time limit of its own.
    Exits with 1 when the check fails.
    """
    if not 0 < time_limit < math.inf:
        raise Failure(f"--time-limit is {time_limit:g}: it must be a number of seconds above 0", exit_code=2)
    place = launched(environment())
    try:
        machine = checks.survey()
        if place is not None and place.ranks > 1:
            _check_job(place, machine, time_limit)
        elif machine is not None:
            _check_gpus(machine, time_limit)
        else:
            say("No NVIDIA GPU is visible, so there is nothing to check: jobs here work on host memory.")
    except checks.CheckError as error:
        raise Failure(str(error)) from error


def _check_job(place: Place, machine: checks.Machine | None, time_limit: float) -> None:
    """The network comes first, while the ranks are in step. Of the ranks that see the same GPUs, one checks them."""
    before = checks.stamps(machine) if machine else None
    if place.rank == 0:
        say(f"Checking the network between {place.ranks} ranks, for at most {time_limit:g} s.")
    outcome = check_network(place, machine is not None, time_limit)
    failure = outcome.failure and f"the check of the network failed on rank {place.rank} {outcome.failure}"
    if place.rank == 0 and not failure:
        hosts = f"{outcome.hosts} hosts" if outcome.hosts > 1 else "one host, so no network was tried"
        say(f"Passed in host memory{' and on GPUs' if outcome.on_gpus else ''}: {place.ranks} ranks on {hosts}.")
    try:
        if machine is not None:  # also after a failure, whose cause may be the kernels
            _check_gpus(machine, time_limit, before)
    except (Failure, checks.CheckError):
        if failure:
            warn(failure)
        raise
    if failure:
        raise Failure(failure)


def _check_gpus(machine: checks.Machine, time_limit: float, since: dict[str, tuple[int, int]] | None = None) -> None:
    say(f"Checking {names_of(machine)}, for at most {time_limit:g} s.")
    verdict = checks.check(machine, time_limit, since)
    if not verdict.passed:
        raise Failure(f"the check failed with {verdict.reason}", [f"The verdict is kept in {machine.folder}."])
    say(f"Passed. The verdict is kept in {machine.folder}.")


def names_of(machine: checks.Machine) -> str:
    """Returns "8 x NVIDIA H100"."""
    return ", ".join(f"{count} x {name}" for name, count in Counter(gpu.name for gpu in machine.gpus).items())


def check_before_job(tunes: bool = False) -> None:
    """Checks GPUs without a verdict if the job asks for our kernels. If that fails, it still runs on the real NCCL."""
    asks = tunes or setting("THESEUS_TUNE") == "on" or setting("THESEUS_DETERMINISTIC") != "0"
    if not asks or not has_driver() or setting("THESEUS_DEVICE") != "auto":
        return
    try:
        checks.check_once(lambda machine: err.print(f"theseus: checking {names_of(machine)} once, for up to a minute"))
    except checks.CheckError as error:
        warn(f"the GPUs were not checked: {error}")
