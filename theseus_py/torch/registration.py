"""Registers the backend with torch.distributed, under its own name or in place of gloo (THESEUS_REPLACE_GLOO).

Every `import torch` runs this module, so it must change nothing for a job that does not ask for Theseus, and it loads
nothing of the library until one does. torch's table of plugins is not enough for that: in some releases, as soon as the
table has an entry, a group such as "cpu:gloo" loses its default backend. So the entry is added by a wrapper around the
one function that makes groups, which also sets the default that torch leaves out.
"""

from __future__ import annotations

import contextvars
import functools
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from theseus_py.torch import compat, gloo
from theseus_py.torch.groups import NAME, backend_of
from theseus_py.torch.signals import deferring_signals

# While a group is made in place of gloo: `gloo.choice_of` it.
_choice = contextvars.ContextVar("choice", default="")
# Our entry of torch's table, while it is kept out of that.
_withheld: dict[str, Any] = {}


@functools.cache
def declare() -> None:
    """Make the name known, without a plugin. In a torch that cannot be hooked, the plugin stays."""
    dist.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu"])
    if compat.wrap_group_creation(_new_group) and NAME.upper() in compat.plugins():
        _withheld[NAME.upper()] = compat.plugins().pop(NAME.upper())
    compat.wrap_monitored_barrier(_monitored_barrier)
    compat.wrap_timeout_change(_set_timeout)
    gloo.hook_constructor()


def add_plugin() -> None:
    """Enter the backend in torch's table of plugins."""
    compat.plugins().update(_withheld)


def _create(options: Any, backend_options: Any) -> Any:
    from theseus_py.torch import factory

    return factory.create(
        options.store,
        options.group_rank,
        options.group_size,
        options.timeout.total_seconds(),
        options.group_id or "",
        options.global_ranks_in_group,
        gloo.GLOO if _choice.get() else NAME,
        choice=_choice.get(),
        reconfigurable=getattr(options, "enable_reconfigure", False),
    )


def _new_group(call: Callable[[], Any], arguments: dict[str, Any]) -> Any:
    # Replacing gloo adds waits before and after the join.
    return (deferring_signals(_make_group) if gloo.is_replaced() else _make_group)(call, arguments)


def _make_group(call: Callable[[], Any], arguments: dict[str, Any]) -> Any:
    asked = arguments["backend"]
    # All ranks come here for every group, so the first of the world speaks for the job.
    rank = dist.get_rank() if dist.is_initialized() else arguments["group_rank"]
    replacement = gloo.replacement(arguments, rank)
    if replacement is not None:
        arguments["backend"] = dist.Backend(replacement)
    if NAME in str(arguments["backend"]).lower():
        add_plugin()
        _check_mixture(str(arguments["backend"]))
    token = _choice.set("" if replacement is None else gloo.choice_of(replacement, asked))
    try:
        with gloo.kept():
            made = call()
    finally:
        _choice.reset(token)
    if NAME.upper() not in compat.plugins():
        return made
    group, store = made
    if type(group) is dist.ProcessGroup and group.name() == "undefined":
        # Never GLOO for ours, because torch's DDP logger would cast it to gloo's class.
        if backend_of(group) is not None:
            compat.set_default_backend(group, "CUSTOM")
        elif gloo.GLOO in asked:
            compat.set_default_backend(group, "GLOO")
    if replacement is not None and isinstance(group, dist.ProcessGroup):
        # Frameworks choose their code by this name, so the program keeps seeing the one that it asked for.
        compat.rename_backend(group, asked, store)
        if not arguments.get("enable_reconfigure"):
            gloo.add_gpus(group, asked, store, arguments.get("timeout") or dist.default_pg_timeout, rank)
    return made


def _check_mixture(backends: str) -> None:
    for name in compat.backends_by_device(backends).values() if "," in backends else ():
        if name != NAME and compat.shares_our_type(name):
            raise ValueError(f"torch cannot hold theseus and {name} in one group ('{backends}'): make a group for each")


def monitored_barrier(
    group: Any = None, timeout: timedelta | float | None = None, wait_all_ranks: bool = False
) -> None:
    """Implements theseus_py.torch.monitored_barrier."""
    chosen: Any = dist.group.WORLD if group is None else group
    if timeout is None:
        timeout = timedelta(milliseconds=-1)  # torch's "unset": the group's timeout applies
    chosen.monitored_barrier(timeout if isinstance(timeout, timedelta) else timedelta(seconds=timeout), wait_all_ranks)


def _monitored_barrier(call: Callable[[], Any], arguments: dict[str, Any]) -> Any:
    """Some releases refuse every backend but gloo by its name."""
    ours = backend_of(arguments.get("group") or dist.group.WORLD) is not None
    return monitored_barrier(**arguments) if ours else call()


def _set_timeout(call: Callable[[], Any], arguments: dict[str, Any]) -> Any:
    """Some releases set the timeouts of their built-in backends alone."""
    group: Any = arguments.get("group") or dist.group.WORLD
    backend = backend_of(group)
    if backend is not None:
        compat.set_backend_timeout(backend, arguments["timeout"])
    return call() if backend is None or compat.serves_other_devices(group) else None
