"""`leveller check`: whether the network between two hosts honours the levels."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from dataclasses import asdict
from typing import Annotated

import msgspec
import typer

from leveller.channel import Refused, connect, read_secret
from leveller.check.messages import LONGEST_CHECK
from leveller.check.verdict import Finding, overall
from leveller.cli.console import Failure, say
from leveller.cli.options import SecretOption, create_missing_secret, run_until_stopped
from leveller.core.marking import Marking
from theseus_common.secure_channel import CONNECTION_ERRORS

_ENDINGS = {
    "yes": (0, "This path honours {levels} levels; give the controller no more."),
    "no": (1, "This path does not honour the levels."),
    "unknown": (3, "Cannot tell whether this path honours the levels."),
}


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("check")(check)


def check(
    host: Annotated[
        str, typer.Argument(help="The far host; with --listen, the address to listen on.", metavar="HOST")
    ] = "",
    listen: Annotated[bool, typer.Option("--listen", help="Be the far end, for ten minutes.")] = False,
    secret: SecretOption = None,
    port: Annotated[int, typer.Option(help="The far end's TCP port.", min=1, max=65535)] = 7402,
    levels: Annotated[int, typer.Option(help="Number of levels, as given to the controller.", min=2, max=6)] = 6,
    as_json: Annotated[bool, typer.Option("--json", help="As JSON.")] = False,
) -> None:
    """Send marked traffic to another host, and say whether the network honours the levels."""
    from leveller.check.host import marking, sysctls

    if listen:
        create_missing_secret(secret)
        return run_until_stopped(_listen(host, port, read_secret(secret)))
    if not host:
        raise ValueError("no far host: run 'leveller check --listen' on one, and 'leveller check HOST' here")
    network = asyncio.run(_measure(host, port, read_secret(secret), levels))
    own, verdict = [marking(), *sysctls()], overall(network)
    code, sentence = _ENDINGS[verdict]
    if as_json:
        say(json.dumps({"verdict": verdict, "network": network, "host": own}, indent=1, default=asdict))
    else:
        for each in network + own:
            say(f"{each.verdict:8}{each.subject}: {each.evidence}")
        for remedy in dict.fromkeys(each.remedy for each in network + own if each.remedy):
            say(f"to do: {remedy}")
        say(sentence.format(levels=levels))
    raise typer.Exit(code)


async def _listen(host: str, port: int, secret: bytes) -> None:
    from leveller.check.listener import listen

    try:
        server = await listen(host, port, secret)
    except OSError as error:
        raise ValueError(f"cannot listen at port {port}: {error.strerror}; give another --port or address") from None
    with closing(server):
        say(f"listening at port {port} for ten minutes; run 'leveller check HOST' on another host")
        await asyncio.sleep(600)


async def _measure(host: str, port: int, secret: bytes, levels: int) -> list[Finding]:
    from leveller.check.sender import measure

    remedy = "run 'leveller check --listen' there, with the same secret and --port"
    try:
        channel = await connect(host, port, secret)
    except CONNECTION_ERRORS as error:
        reason = "no handshake" if isinstance(error, Refused) else error  # its own text speaks of a controller
        raise ValueError(f"no check answers at {host}, port {port} ({reason}): {remedy}") from None
    try:
        dscps = [Marking().dscp(level, levels) for level in range(levels)]
        return await asyncio.wait_for(measure(channel, dscps), LONGEST_CHECK)
    except (TimeoutError, EOFError, ConnectionError, Refused, msgspec.DecodeError):
        raise Failure(f"{host} did not finish the check: {remedy}", exit_code=2) from None
    finally:
        channel.drop()
