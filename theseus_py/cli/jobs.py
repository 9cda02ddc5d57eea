"""Options and errors that the commands about a running job share."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

import typer

from theseus_py.cli.console import Failure
from theseus_py.settings import setting

if TYPE_CHECKING:
    from theseus_py.agent.client import AgentConnection

_RETRY_SECONDS = 0.2

JobOption = Annotated[
    str,
    typer.Option("--job", help="Name of the job (default: THESEUS_JOB_ID, or the only running job).", metavar="NAME"),
]


@contextlib.contextmanager
def agent_of(job: str, wait: float = 0) -> Iterator[AgentConnection]:
    """Yields a connection to the job's agent, for which it waits up to `wait` seconds.

    Raises Failure if no job or several jobs match, or a request fails.
    """
    from theseus_py.errors import TheseusError

    try:
        with _connect(job or setting("THESEUS_JOB_ID"), time.monotonic() + wait) as agent:
            yield agent
    except TheseusError as error:
        raise Failure(error.message) from error


def _connect(job: str, deadline: float) -> AgentConnection:
    from theseus_py.agent.client import connect
    from theseus_py.errors import InvalidUsage

    while time.monotonic() < deadline:
        with contextlib.suppress(InvalidUsage):
            return connect(job)
        time.sleep(_RETRY_SECONDS)
    return connect(job)
