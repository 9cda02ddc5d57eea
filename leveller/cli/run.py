"""`leveller run -- CMD`: starts a job's program so that its RDMA traffic can be marked, too."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import typer

from leveller.cli.console import Failure, say
from leveller.core.owners import LONGEST_NAME, is_job_name
from theseus_common.launching import preloading, replace_process

_LIBRARY = Path(__file__).resolve().parents[1] / "lib" / "libleveller_rdma.so"


def register(app: typer.Typer) -> None:
    """Adds the command. Options after the program's name are the program's."""
    app.command("run", context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})(run)


def run(
    command: Annotated[list[str], typer.Argument(help="The program and its arguments.", metavar="CMD...")],
    job: Annotated[str, typer.Option(help="Name of the job (default: LEVELLER_JOB).", metavar="NAME")] = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the settings and the command; run nothing.")
    ] = False,
) -> None:
    """Run a program so that the agent can mark its RDMA queue pairs.

    The program may itself start others (torchrun, srun): they inherit the settings.
    """
    if shutil.which(command[0]) is None:
        raise Failure(f"cannot run '{command[0]}': no such program", exit_code=127)
    changes = settings_for(os.environ, job, _LIBRARY)
    if dry_run:
        say(" ".join([*(f"{name}={shlex.quote(value)}" for name, value in changes.items()), shlex.join(command)]))
        return
    replace_process(command, changes)


def settings_for(environment: Mapping[str, str], job: str, library: Path) -> dict[str, str]:
    """Returns the variables to set. Raises Failure without a name or library."""
    name = job or environment.get("LEVELLER_JOB", "")
    if not name:
        raise Failure("no job given: pass --job NAME, or set LEVELLER_JOB")
    if not is_job_name(name):
        raise Failure(f"invalid job name {name!r}: expected at most {LONGEST_NAME} characters, no control characters")
    if not library.exists():
        raise Failure(
            f"{library.name} is not there: it is built where there are headers of verbs (Debian, Ubuntu: "
            "apt-get install libibverbs-dev; then install again). Jobs over TCP need LEVELLER_JOB alone"
        )
    return {"LEVELLER_JOB": name} | preloading(environment, library, hides="libibverbs.so")
