"""`leveller controller`: runs once per cluster."""

from __future__ import annotations

from typing import Annotated

import typer

from leveller.cli.console import Failure, say
from leveller.cli.options import PORT, SecretOption, address_of, create_missing_secret, run_until_stopped

POLICIES = ("lowest-rate-first", "crux", "fair")


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("controller")(controller)


def controller(
    secret: SecretOption = None,
    listen: Annotated[str, typer.Option(help="Where to listen.", metavar="HOST:PORT")] = f"0.0.0.0:{PORT}",
    policy: Annotated[str, typer.Option(help=f"One of {', '.join(POLICIES)}.")] = POLICIES[0],
    levels: Annotated[int, typer.Option(help="Number of priority levels that the network supports.", min=1, max=6)] = 6,
    period: Annotated[
        float | None, typer.Option(help="Seconds between rankings (tau); default: the shortest job's step.", min=0.0)
    ] = None,
    ask_every: Annotated[
        float | None,
        typer.Option(help="Seconds between polls of the agents; default: 0.1 to 1, by the steps.", min=0.05, max=10.0),
    ] = None,
    profile: Annotated[
        bool, typer.Option(help="Briefly give new jobs the top level, to measure their ideal iteration time.")
    ] = True,
    profile_iterations: Annotated[int, typer.Option(help="Iterations of a profile.", min=2)] = 5,
    profile_interval: Annotated[
        float, typer.Option(help="Most seconds between a job's profiles, on average.", min=1.0)
    ] = 600,
    metrics_port: Annotated[int, typer.Option(help="Port for Prometheus metrics; 0: none.", min=0, max=65535)] = 0,
    metrics_address: Annotated[
        str, typer.Option(help="Address for Prometheus metrics; 0.0.0.0 exposes them to other hosts.", metavar="HOST")
    ] = "127.0.0.1",
) -> None:
    """Assign every flow a priority level from its job's progress rate. A missing --secret file is created."""
    from leveller.channel import read_secret
    from leveller.controller.server import ControllerServer
    from leveller.controller.state import ControllerState
    from leveller.core.baselines.crux import Crux
    from leveller.core.baselines.fair import FairShare
    from leveller.core.lazy import Lazy
    from leveller.core.levels import LowestRateFirst
    from leveller.core.model import LevelPolicy
    from leveller.core.profiling import Profiler

    if policy not in POLICIES:
        raise Failure(f"unknown policy '{policy}': choose {', '.join(POLICIES)}", exit_code=2)
    policies: dict[str, LevelPolicy] = {
        "lowest-rate-first": LowestRateFirst(levels),
        "crux": Crux(levels),
        "fair": FairShare(),
    }
    create_missing_secret(secret)
    profiler = Profiler(profile_iterations, profile_interval, seed=None) if profile else None
    server = ControllerServer(ControllerState(Lazy(policies[policy], period), profiler), read_secret(secret), ask_every)

    async def work() -> None:
        port = await server.listen(*address_of(listen))
        pace = "at the pace of their steps" if period is None else f"every {period:g} s"
        say(f"listening at port {port}; policy {policy}, {levels} levels; it ranks the jobs {pace}")
        if metrics_port:
            from leveller.controller.metrics import publish

            try:
                publish(server, metrics_port, metrics_address)
            except OSError as error:
                raise Failure(f"cannot serve metrics at {metrics_address}:{metrics_port}: {error.strerror}") from None
        try:
            await server.run()
        finally:
            await server.close()

    run_until_stopped(work())  # lizard forgives: its parameters are the command's options
