"""Puts Theseus in place of gloo (THESEUS_REPLACE_GLOO), and says what stays on gloo.

A program gets gloo in two ways: by its name from torch.distributed, or from the constructor ProcessGroupGloo, as
frameworks do that keep their groups out of torch's global state.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import os
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from theseus_py.torch import compat, groups
from theseus_py.torch.notices import say_once

GLOO = "gloo"
_REPLACED = "this job asks for gloo; its CPU tensors go through Theseus instead"
_OTHER_DEVICES = "tensors on other devices than the CPU stay on gloo"
_RECONFIGURABLE = "groups with enable_reconfigure stay on gloo"
_NEEDS_COMPILED = "stay on gloo without the compiled torch backend: `python -m theseus_py.torch` compiles it"
_keep = contextvars.ContextVar("keep", default=False)


def _is_replaced() -> bool:
    if "THESEUS_REPLACE_GLOO" not in os.environ:  # most jobs, which must not load the library
        return False
    from theseus_py.settings import setting

    return setting("THESEUS_REPLACE_GLOO") == "1"


@contextlib.contextmanager
def kept() -> Iterator[None]:
    """Inside this block ProcessGroupGloo makes the real gloo."""
    token = _keep.set(True)
    try:
        yield
    finally:
        _keep.reset(token)


def replacement(asked: str, rank: int, *, reconfigurable: bool) -> str | None:
    """Return the backends with ours for CPU tensors, where gloo would take those and is to be replaced."""
    if not _is_replaced():
        return None
    from theseus_py.torch import factory

    backends = compat.backends_by_device(asked)
    if not torch.cuda.is_available() and backends.get("cuda") == backends.get("cpu") == GLOO:
        del backends["cuda"]
    if backends.get("cpu") != GLOO:
        if GLOO in backends.values():
            say_once(_OTHER_DEVICES, rank)
        elif groups.NAME not in backends.values() and not any("nccl" in each for each in backends.values()):
            say_once(f"the backend '{asked}' is not gloo, so it is not replaced", rank)
        return None
    if reconfigurable:
        say_once(_RECONFIGURABLE, rank)
        return None
    if len(backends) > 1 and factory.compiled_adapter() is None:
        say_once(f"groups that also serve GPUs {_NEEDS_COMPILED}", rank)
        return None
    say_once(_REPLACED, rank)
    backends["cpu"] = groups.NAME
    if GLOO in backends.values():
        say_once(_OTHER_DEVICES, rank)
    return groups.NAME if len(backends) == 1 else ",".join(f"{device}:{name}" for device, name in backends.items())


def hook_constructor() -> None:
    """Let ProcessGroupGloo(...) return our backend. The class stays the same, whoever has imported it."""
    if not dist.is_gloo_available():
        return
    gloo: Any = dist.ProcessGroupGloo
    allocate = gloo.__new__

    def new(cls: type, *args: Any, **kwargs: Any) -> Any:
        ours = None if _keep.get() or not _is_replaced() else _construct(cls, args, kwargs)
        return allocate(cls) if ours is None else ours

    gloo.__new__ = staticmethod(new)


def _construct(cls: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Return our backend for the arguments of ProcessGroupGloo; None leaves them to gloo."""
    from theseus_py.torch import factory

    given = dict(zip(("store", "rank", "size", "timeout", "enable_reconfigure"), args, strict=False), **kwargs)
    store, rank, size = (given.pop(name, None) for name in ("store", "rank", "size"))
    if not (isinstance(store, dist.Store) and isinstance(rank, int) and isinstance(size, int)):
        return None  # gloo says what is wrong
    options = given.pop("options", None) or given.pop("timeout", dist.default_pg_timeout)
    if given.pop("enable_reconfigure", False) or getattr(options, "enable_reconfigure", False):
        return say_once(_RECONFIGURABLE, rank)
    if cls is not dist.ProcessGroupGloo:
        return say_once(f"groups of {cls.__name__}, a subclass of ProcessGroupGloo, stay on gloo", rank)
    if given:
        return say_once(f"groups of ProcessGroupGloo with the arguments {', '.join(given)} stay on gloo", rank)
    if factory.compiled_adapter() is None:
        return say_once(f"groups that the program makes with ProcessGroupGloo {_NEEDS_COMPILED}", rank)
    timeout, selects_devices = _timeout_and_devices(options)
    say_once(_REPLACED, rank)
    if selects_devices:
        say_once("the devices in gloo's options are not used; GLOO_SOCKET_IFNAME selects the interfaces", rank)
    name = getattr(options, "group_name", "")
    ranks = getattr(options, "global_ranks_in_group", [])
    backend = factory.create(store, rank, size, timeout, name, ranks if len(ranks) == size else [], GLOO, _stand_in())
    backend.make_gloo = functools.cache(functools.partial(cls, *args, **kwargs))
    return backend


def _timeout_and_devices(options: Any) -> tuple[float, bool]:
    if isinstance(options, int | float):
        return options, False
    timeout, selects_devices = (options, False) if isinstance(options, timedelta) else compat.gloo_options(options)
    return timeout.total_seconds(), selects_devices


@functools.cache
def _stand_in() -> type:
    """Return the class of what the constructor makes, and prepare torch's ProcessGroup for it."""
    from theseus_py.torch import factory

    adapter: Any = factory.compiled_adapter()

    class BackendInPlaceOfGloo(adapter.BackendTheseus):  # type: ignore[misc]
        # For isinstance(), by which torch and frameworks choose their code. C++ casts see the true type.
        __class__ = property(lambda _: dist.ProcessGroupGloo)  # type: ignore[assignment]

    def backend_for(device: torch.device, backend: Any) -> Any:
        if type(backend) is not BackendInPlaceOfGloo:
            return None
        kind = torch.device(device).type
        if kind == "cpu" or (kind == "cuda" and not torch.cuda.is_available()):
            return backend
        say_once(_OTHER_DEVICES, backend.rank())
        with kept():
            return backend.make_gloo()

    compat.wrap_assembly(backend_for, groups.backend_of)
    return BackendInPlaceOfGloo
