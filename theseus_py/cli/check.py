"""`theseus check`: tries Theseus's GPU path on this machine and keeps the verdict; in a job, checks the cluster."""

from __future__ import annotations

import math
from collections import Counter
from pathlib import Path
from typing import Annotated

import typer

from theseus_py import check as checks
from theseus_py.cli.console import Failure, err, say, warn
from theseus_py.drop_in import has_driver
from theseus_py.launch import launched
from theseus_py.settings import environment, setting


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("check")(check)


def check(
    time_limit: Annotated[
        float,
        typer.Option("--time-limit", help="Seconds after which a part of the check has failed.", metavar="SECONDS"),
    ] = checks.TIME_LIMIT,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output", help="Write NAME.html and NAME.json (under a launcher: theseus-check).", metavar="NAME"
        ),
    ] = None,
    thorough: Annotated[
        bool, typer.Option("--thorough", help="Also try every collective, size and type on one host, in 6 minutes.")
    ] = False,
) -> None:
    """Check this machine's GPUs, or under torchrun, mpirun or srun the whole cluster.

    Alone, it tries Theseus's kernels, which the tuner uses beside a real NCCL only after a pass. Under a launcher, it
    also measures every NIC and GPU, traces the cabling, compares NCCL with Theseus and rehearses healing. It then names
    the hosts to exclude and the command to use. Exits with 1 if it finds a fault or a part fails.
    """
    if not 0 < time_limit < math.inf:
        raise Failure(f"--time-limit is {time_limit:g}: it must be a number of seconds above 0", exit_code=2)
    place = launched(environment())
    if place is not None or output is not None or thorough:
        from theseus_py.cli.check_cluster import check_and_report

        check_and_report(place, time_limit, output or Path("theseus-check"), is_thorough=thorough)
        return
    try:
        if (machine := checks.survey()) is None:
            say("No NVIDIA GPU is visible, so there is nothing to check: jobs here work on host memory.")
            return
        say(f"Checking {names_of(machine)}, for at most {time_limit:g} s.")
        verdict = checks.check(machine, time_limit)
    except checks.CheckError as error:
        raise Failure(str(error)) from error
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
