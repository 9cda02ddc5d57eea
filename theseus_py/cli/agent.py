"""`theseus agent`: runs the host's agent in the foreground."""

from __future__ import annotations

from typing import Annotated

import typer

from theseus_py.cli.console import Failure, core, err
from theseus_py.settings import setting


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("agent")(agent)


def agent(
    job: Annotated[str, typer.Option("--job", help="Name of the job (THESEUS_JOB_ID).", metavar="NAME")] = "",
    host: Annotated[str, typer.Option("--host", help="Name of this host, as its ranks know it.", metavar="NAME")] = "",
    port: Annotated[int, typer.Option("--port", help="Port for other agents (0: any free port).")] = 0,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the state folder on exit.")] = False,
    metrics_port: Annotated[
        int | None,
        typer.Option("--metrics-port", help="Port for Prometheus metrics (THESEUS_METRICS_PORT).", min=0, max=65535),
    ] = None,
    metrics_address: Annotated[
        str,
        typer.Option(
            "--metrics-address", help="Address for Prometheus metrics (THESEUS_METRICS_ADDRESS).", metavar="HOST"
        ),
    ] = "",
) -> None:
    """Run a job's agent for this host, until Ctrl-C.

    Ranks normally start the agent themselves. Use this command for debugging, or for programs that do not set
    THESEUS_AGENT.
    """
    import logging

    from theseus_py.agent.ipc.server import bind
    from theseus_py.agent.ipc.wire import socket_name
    from theseus_py.agent.main import Options, run

    job = job or setting("THESEUS_JOB_ID")
    if not job:
        raise Failure("no job given: pass --job NAME, or set THESEUS_JOB_ID", exit_code=2)
    host = host or core().host_identity()
    probe = bind(socket_name(job, host))
    if probe is None:
        raise Failure(f"job '{job}' has an agent on host {host} already; see: theseus status")
    probe.close()
    logging.basicConfig(format="theseus agent: %(message)s", level=logging.INFO)
    logging.getLogger("pysyncobj").setLevel(logging.WARNING)
    err.print(f"agent of job '{job}' on host {host}; Ctrl-C ends it")
    if run(Options(job, host, port, keep, stay=True, metrics_port=metrics_port, metrics_address=metrics_address)) != 0:
        raise Failure("the agent could not run")
