"""`leveller agent`: runs on every host."""

from __future__ import annotations

import logging
import math
import resource
import socket
from pathlib import Path
from typing import Annotated

import typer

from leveller.cli.console import say
from leveller.cli.options import ControllerOption, SecretOption, address_of, run_until_stopped


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("agent")(agent)


def agent(
    controller: ControllerOption,
    secret: SecretOption = None,
    host: Annotated[str, typer.Option(help="This host's name; default: the system's.")] = "",
    jobs: Annotated[Path | None, typer.Option(help="Jobs file (TOML).", metavar="FILE")] = None,
    topology: Annotated[Path | None, typer.Option(help="Paths between networks (TOML).", metavar="FILE")] = None,
    probe: Annotated[bool, typer.Option(help="Probe the paths that no topology file gives.")] = True,
    window: Annotated[
        float | None,
        typer.Option(help="Window of the progress rate in seconds; 0: the job's life; default: 15 steps.", min=0.0),
    ] = None,
    scan: Annotated[float, typer.Option(help="Seconds between scans for jobs and flows.", min=0.05)] = 0.5,
    fallback: Annotated[
        float, typer.Option(help="Seconds without a controller after which marks are removed.", min=0.0)
    ] = 300.0,
    mark: Annotated[bool, typer.Option(help="Mark flows, or only report them.")] = True,
) -> None:
    """Report the progress of this host's jobs, and mark their flows as the controller directs."""
    from leveller.agent.agent import Agent, AgentOptions
    from leveller.agent.config import read_config
    from leveller.channel import read_secret
    from leveller.enforce import Refusing, best_enforcer
    from leveller.probe import ProbedPaths, TopologyFile

    logging.basicConfig(format="leveller agent: %(message)s", level=logging.INFO)
    name, where = host or socket.gethostname(), address_of(controller)
    if len(name) > 128:
        raise ValueError(f"--host has at most 128 characters, not {len(name)}")
    # Each job process needs a connection and each log a descriptor, and one user must not exhaust them.
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    # Agents listen for each other on the port after the controller's, which all of them know.
    peers = where[1] % 65535 + 1 if mark else None
    options = AgentOptions(name, where, scan, fallback, math.inf if window == 0 else window, tell=mark, peers=peers)
    key, config = read_secret(secret), read_config(jobs)
    paths = TopologyFile(topology) if topology is not None else ProbedPaths() if probe else None
    enforcer = best_enforcer() if mark else Refusing("the agent was started with --no-mark")

    async def work() -> None:
        made = Agent(options, key, config, paths, enforcer)
        say(f"host {options.host}, controller {options.controller[0]}:{options.controller[1]}")
        try:
            await made.run()
        finally:
            made.close()
            if isinstance(paths, ProbedPaths):
                paths.close()

    run_until_stopped(work())
