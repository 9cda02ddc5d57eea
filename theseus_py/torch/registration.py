"""Registers the backend with torch.distributed, under its own name or in place of gloo (THESEUS_REPLACE_GLOO).

Every `import torch` runs this module, so it must change nothing for a job that does not ask for Theseus, and it loads
nothing of the library until one does. torch's table of plugins is not enough for that: as soon as the table has an
entry, a group such as "cpu:gloo" loses its default backend. So the entry is added by a wrapper around the one function
that makes groups, which also sets the default that torch leaves out.
"""

from __future__ import annotations

import contextvars
import functools
import inspect
import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

NAME = "theseus"
_CPU = torch.device("cpu")
# The backend that the program asked for, while its group is made.
_label = contextvars.ContextVar("label", default=NAME)


@functools.cache
def declare() -> None:
    """Make the name known, without a plugin."""
    dist.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu"])
    del dist.Backend._plugins[NAME.upper()]
    _wrap("_new_process_group_helper", _new_group)
    _wrap("monitored_barrier", _monitored_barrier)
    _wrap("_set_pg_timeout", _set_timeout)


def add_plugin() -> None:
    """Enter the backend in torch's table of plugins."""
    dist.Backend._plugins.setdefault(NAME.upper(), dist.Backend._BackendPlugin(_create, True))


def backend_of(group: Any) -> Any:
    """Return our backend of a process group; None where its CPU tensors go elsewhere."""
    if not isinstance(group, dist.ProcessGroup) or NAME.upper() not in dist.Backend._plugins:
        return None
    if _CPU not in group._device_types:
        return None
    backend: Any = group._get_backend(_CPU)
    backend = getattr(backend, "wrapped_pg", backend)  # under TORCH_DISTRIBUTED_DEBUG=DETAIL
    return backend if backend.name() == NAME else None


def _wrap(name: str, wrapper: Callable[[Callable[[], Any], dict[str, Any]], Any]) -> None:
    """Route a function of torch.distributed through `wrapper`, which may change the arguments before the call."""
    original = getattr(c10d, name, None)
    if original is None:
        return
    signature = inspect.signature(original)

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(*args, **kwargs)
        return wrapper(lambda: original(*bound.args, **bound.kwargs), bound.arguments)

    setattr(c10d, name, wrapped)
    if getattr(dist, name, None) is original:
        setattr(dist, name, wrapped)


def _create(options: Any, backend_options: Any) -> Any:
    from theseus_py.torch import factory

    _extend_process_groups()
    return factory.create(
        options.store,
        options.group_rank,
        options.group_size,
        options.timeout.total_seconds(),
        options.group_id or "",
        options.global_ranks_in_group,
        _label.get(),
    )


def _new_group(call: Callable[[], Any], arguments: dict[str, Any]) -> Any:
    asked = arguments["backend"]
    replacement = _in_place_of_gloo(asked, arguments["group_rank"])
    if replacement is not None:
        arguments["backend"] = dist.Backend(replacement)
    if NAME in str(arguments["backend"]).lower():
        add_plugin()
    token = _label.set(NAME if replacement is None else dist.Backend.GLOO)
    try:
        group, store = call()
    finally:
        _label.reset(token)
    if type(group) is dist.ProcessGroup and NAME.upper() in dist.Backend._plugins:
        _set_default_backend(group, str(asked))
    if replacement is not None and isinstance(group, dist.ProcessGroup):
        # Frameworks choose their code by this name, so the program keeps seeing the one that it asked for.
        c10d._world.pg_map[group] = (asked, store)
        c10d._world.pg_backend_config[group] = str(c10d.BackendConfig(asked))
    return group, store


def _set_default_backend(group: Any, asked: str) -> None:
    """The backend type is never GLOO, because torch's DDP logger would cast it to gloo's class."""
    if group.name() != "undefined":
        return
    if backend_of(group) is not None:
        group._set_default_backend(dist.ProcessGroup.BackendType.CUSTOM)
    elif dist.Backend.GLOO in asked:
        group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)


def _in_place_of_gloo(asked: str, rank: int) -> str | None:
    """Return the backends with ours for CPU tensors, where gloo would take those and is to be replaced."""
    if "THESEUS_REPLACE_GLOO" not in os.environ:
        return None
    from theseus_py.settings import setting
    from theseus_py.torch import factory

    backends = {
        device: str(name) for device, name in c10d.BackendConfig(dist.Backend(asked)).device_backend_map.items()
    }
    if setting("THESEUS_REPLACE_GLOO") != "1":
        return None
    if backends.get("cpu") != dist.Backend.GLOO:
        if NAME not in backends.values() and "nccl" not in backends.values():
            _print_once(f"the backend '{asked}' is not gloo, so it is not replaced", rank)
        return None
    if backends.get("cuda") == dist.Backend.GLOO and not torch.cuda.is_available():
        del backends["cuda"]
    if len(backends) > 1 and factory.compiled_adapter() is None:
        raise RuntimeError(
            f"cannot replace gloo in a group that also serves GPUs ('{asked}') without the compiled torch backend: "
            "`python -m theseus_py.torch` says what is missing"
        )
    _print_once("this job asks for gloo; its CPU tensors go through Theseus instead", rank)
    backends["cpu"] = NAME
    return NAME if len(backends) == 1 else ",".join(f"{device}:{name}" for device, name in backends.items())


_printed: set[str] = set()


def _print_once(text: str, rank: int) -> None:
    """Prints a message once per job, on rank 0 of the world."""
    from theseus_py.torch import factory

    if (dist.get_rank() if dist.is_initialized() else rank) == 0 and text not in _printed:
        _printed.add(text)
        factory.say(text)


def monitored_barrier(
    group: Any = None, timeout: timedelta | float | None = None, wait_all_ranks: bool = False
) -> None:
    """Implements theseus_py.torch.monitored_barrier."""
    chosen: Any = dist.group.WORLD if group is None else group
    if timeout is None:
        timeout = timedelta(milliseconds=-1)  # torch's "unset": the group's timeout applies
    chosen.monitored_barrier(timeout if isinstance(timeout, timedelta) else timedelta(seconds=timeout), wait_all_ranks)


def _monitored_barrier(call: Callable[[], Any], arguments: dict[str, Any]) -> Any:
    """Torch refuses every backend but gloo by its name."""
    ours = backend_of(arguments.get("group") or dist.group.WORLD) is not None
    return monitored_barrier(**arguments) if ours else call()


def _set_timeout(call: Callable[[], Any], arguments: dict[str, Any]) -> Any:
    """Torch sets the timeouts of its built-in backends alone."""
    group: Any = arguments.get("group") or dist.group.WORLD
    backend = backend_of(group)
    if backend is not None:
        backend._set_default_timeout(arguments["timeout"])
    return call() if backend is None or len(group._device_types) > 1 else None


@functools.cache
def _extend_process_groups() -> None:
    """Forward queries to our backend where torch's ProcessGroup would only answer "custom"."""
    cls: Any = dist.ProcessGroup
    name = cls.name

    def forward(method: str, answer: Callable[[Any], Any]) -> None:
        original = getattr(cls, method)

        def forwarded(group: Any) -> Any:
            backend = backend_of(group) if name(group) == "custom" else None
            return original(group) if backend is None else answer(backend)

        setattr(cls, method, forwarded)

    forward("name", lambda backend: backend.options.backend)
    forward("_get_backend_name", lambda backend: backend.options.backend)
    forward("_get_sequence_number_for_group", lambda backend: backend._get_sequence_number_for_group())
    forward("_set_sequence_number_for_group", lambda backend: backend._set_sequence_number_for_group())
    # For hermod.bind. On other groups the attribute stays missing.
    cls.bind_coflow = property(lambda group: backend_of(group).bind_coflow)
