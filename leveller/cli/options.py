"""Options that several commands have, and connecting to the controller."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from leveller.channel import Refused, connect, create_secret, read_secret
from leveller.cli.console import Failure, say
from leveller.wire import VERSION, Answer, Hello, Query

PORT = 7400

SecretOption = Annotated[
    Path | None,
    typer.Option("--secret", help="File with the cluster's secret; default: LEVELLER_SECRET.", metavar="FILE"),
]
ControllerOption = Annotated[
    str, typer.Option("--controller", "-c", help="Address of the controller.", metavar="HOST[:PORT]")
]


def create_missing_secret(secret: Path | None) -> None:
    """Writes a new secret if the option names a file that does not exist, and says so."""
    if secret is not None and create_secret(secret):
        say(f"wrote a new secret to {secret}: every agent needs this file")


def address_of(text: str) -> tuple[str, int]:
    """Returns the host and port of "host", "host:port" or "[::1]:port". Raises ValueError."""
    host, _, port = text.rpartition(":")
    if not host or (host.count(":") and not host.startswith("[")):
        host, port = text, str(PORT)
    if not port.isdigit() or not 0 <= int(port) < 65536:
        raise ValueError(f"invalid address '{text}': expected HOST or HOST:PORT")
    return host.strip("[]"), int(port)


async def ask(controller: str, secret: Path | None, subject: str, job: str = "") -> dict[str, Any]:
    """Sends a query to the controller. Raises Failure."""
    host, port = address_of(controller)
    try:
        channel = await connect(host, port, read_secret(secret))
        try:
            channel.send(Hello(VERSION))
            channel.send(Query(subject, job))
            answer = await asyncio.wait_for(channel.receive(), 10)
        finally:
            channel.close()
    except (OSError, Refused, asyncio.IncompleteReadError) as error:
        raise Failure(f"no answer from a controller at {host}:{port}: {error}") from None
    if not isinstance(answer, Answer):
        raise Failure("the controller gave no answer")
    found: dict[str, Any] = json.loads(answer.body)
    if "error" in found:
        raise Failure(str(found["error"]))
    return found


def run_until_stopped(work: Coroutine[Any, Any, None]) -> None:
    """Runs the work until it ends. SIGTERM or Ctrl-C cancels it and lets it clean up."""

    async def main() -> None:
        task = asyncio.ensure_future(work)
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, task.cancel)
        with suppress(asyncio.CancelledError):
            await task

    asyncio.run(main())
