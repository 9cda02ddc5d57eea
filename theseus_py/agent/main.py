"""Starts an agent: name, folder, port, then the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
from dataclasses import dataclass
from typing import TYPE_CHECKING

from theseus_py.agent.ipc.server import bind
from theseus_py.agent.ipc.wire import socket_name
from theseus_py.agent.state import StateFolder, state_root
from theseus_py.errors import TheseusError
from theseus_py.settings import setting

if TYPE_CHECKING:
    from theseus_py.agent.agent import Agent, MakeMonitor, Monitor

__all__ = ["Options", "run", "setting"]

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Options:
    """The agent's command-line options. Everything else comes from the settings."""

    job: str
    host: str
    port: int = 0
    keep: bool = False
    stay: bool = False
    metrics_port: int | None = None  # None: use the setting
    metrics_address: str = ""  # empty: use the setting


def healing_monitor() -> MakeMonitor | None:
    """Returns the factory of the monitor that THESEUS_HEALING selects; None for off."""
    rule = setting("THESEUS_HEALING")
    if rule == "off":
        return None

    def make(agent: Agent) -> Monitor:
        from theseus_py.agent.monitors.healing import HealingMonitor
        from theseus_py.healing.publish import GainRule, ThetaRule

        return HealingMonitor(agent, ThetaRule() if rule == "theta" else GainRule())

    return make


def run(options: Options, make_monitor: MakeMonitor | None = None) -> int:
    """Runs an agent and returns its exit status, which is also 0 if another agent serves this job and host.

    `make_monitor` overrides THESEUS_HEALING.
    """
    # NumPy would start a spinning thread on each of the job's cores.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Bind first: if several processes start an agent at once, all but one exit here.
    listener = bind(socket_name(options.job, options.host))
    if listener is None:
        return 0
    try:
        state = StateFolder(state_root(setting("THESEUS_STATE_DIR")), options.job, options.host)
        asyncio.run(_serve(options, state, listener, make_monitor or healing_monitor()))
    except (RuntimeError, OSError, TheseusError) as error:
        _log.error("%s", error)
        return 1
    return 0


async def _serve(
    options: Options, state: StateFolder, listener: socket.socket, make_monitor: MakeMonitor | None
) -> None:
    from theseus_py.agent.agent import Agent, Life
    from theseus_py.agent.peers.channel import Address

    if not state.belongs_to_living():
        state.forget()  # left by a finished job
    addresses = _kept_addresses(state, options.host) or _local_addresses()
    channel_listeners = _listen(state, addresses, options.port)
    address = Address(addresses, channel_listeners[0].getsockname()[1])
    agent = Agent(
        options.job,
        options.host,
        state,
        str(address),
        life=Life(keep=options.keep, stay=options.stay),
        make_monitor=make_monitor,
    )
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, agent.stop)
    metrics = _serve_metrics(agent, options)
    try:
        await agent.run(listener, *channel_listeners)
    finally:
        if metrics is not None:
            metrics.cancel()


def _serve_metrics(agent: Agent, options: Options) -> asyncio.Future[None] | None:
    port = int(setting("THESEUS_METRICS_PORT")) if options.metrics_port is None else options.metrics_port
    if port == 0:
        return None
    from theseus_py.agent.metrics import serve

    address = options.metrics_address or setting("THESEUS_METRICS_ADDRESS") or "127.0.0.1"
    return asyncio.ensure_future(serve(agent, address.strip("[]"), port))


def _listen(state: StateFolder, addresses: list[str], port: int) -> list[socket.socket]:
    """Returns the channel's listeners, at the port that the other agents may know already."""
    from theseus_py.agent.peers.channel import listen_sockets

    kept = state.load("port")
    wanted = port or (int(kept) if isinstance(kept, int) and 0 < kept < 65536 else 0)
    try:
        listeners = listen_sockets(addresses, wanted)
    except OSError as error:
        if port or not wanted:
            raise RuntimeError(f"the agent cannot listen at port {wanted} of {', '.join(addresses)}: {error}") from None
        state.save("port", 0)
        return _listen(state, addresses, 0)
    state.save("port", listeners[0].getsockname()[1])
    return listeners


def _kept_addresses(state: StateFolder, host: str) -> list[str]:
    """Returns where the other agents know this one, if it can still listen there.

    The rank that restarts an agent may have other NICs than the one that started it, and they may be dead.
    """
    from theseus_py.agent.peers.channel import Address, listen_sockets
    from theseus_py.agent.raft.members import Members

    kept = Members.from_saved(state.load("members.json"))
    try:
        addresses = Address.parse((kept and kept.address_of(host)) or "").addresses
        for listener in listen_sockets(addresses, 0):
            listener.close()
    except (OSError, ValueError):
        return []
    return addresses


def _local_addresses() -> list[str]:
    """Returns one address for each NIC that local ranks use, so that Raft can use all of them."""
    from theseus_py import _core

    found = []
    with contextlib.suppress(RuntimeError):
        for _, addresses in _core.local_rails():
            if addresses:
                found.append(addresses[0].rpartition(":")[0].strip("[]"))
    return found or ["127.0.0.1"]
