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
from theseus_py.torch.signals import deferring_signals

GLOO = "gloo"
_REPLACED = "this job asks for gloo; its CPU tensors go through Theseus instead"
_OTHER_DEVICES = "tensors on other devices than the CPU stay on gloo"
_RECONFIGURABLE = (
    "groups with enable_reconfigure that also serve GPUs stay on gloo: torch reconfigures only one backend"
)
_SOME_GPUS = "only some ranks of a gloo group see a GPU, so that group takes only CPU tensors"
_keep = contextvars.ContextVar("keep", default=False)


def is_replaced() -> bool:
    """Return whether this process is to replace gloo."""
    if "THESEUS_REPLACE_GLOO" not in os.environ:  # most jobs, which must not load the library
        return False
    from theseus_py.settings import setting

    return setting("THESEUS_REPLACE_GLOO") == "1"


def _needs_compiled(which: str) -> str:
    from theseus_py.settings import setting

    chosen = setting("THESEUS_TORCH_ADAPTER") == "python"
    remedy = "unset THESEUS_TORCH_ADAPTER" if chosen else "`python -m theseus_py.torch` compiles it"
    return f"{which} stay on gloo without the compiled torch backend: {remedy}"


def choice_of(backend: str, asked: object) -> str:
    """Describe what a rank uses for the backend that its program has asked for."""
    return f"'{backend}' for '{asked}'"


def _all_see_gpus(backend: Any) -> bool:
    """Collective. A second, real gloo for GPU tensors can be made only if all ranks make it."""
    seeing = torch.tensor([int(torch.cuda.is_available())], device="cpu")
    backend.allreduce([seeing]).wait()
    if 0 < seeing.item() < backend.size():
        say_once(_SOME_GPUS, backend.rank())
    return bool(seeing.item() == backend.size())


@contextlib.contextmanager
def kept() -> Iterator[None]:
    """Inside this block ProcessGroupGloo makes the real gloo."""
    token = _keep.set(True)
    try:
        yield
    finally:
        _keep.reset(token)


def _say_why_not_replaced(asked: object, backends: dict[str, str], rank: int) -> None:
    if GLOO in backends.values():
        say_once(_OTHER_DEVICES, rank)
    elif groups.NAME not in backends.values() and not any("nccl" in each for each in backends.values()):
        say_once(f"the backend '{asked}' is not gloo, so it is not replaced", rank)


def replacement(arguments: dict[str, Any], rank: int) -> str | None:
    """Return the backends with ours for CPU tensors, where gloo would take those and is to be replaced.

    `arguments` are those that torch makes the group with, and `rank` is the world's. gloo for GPUs is left to
    `add_gpus`, unless the group is bound to a device.
    """
    if not is_replaced():
        return None
    from theseus_py.torch import factory, rendezvous

    asked, bound = arguments["backend"], arguments.get("device_id") is not None
    backends = compat.backends_by_device(asked)
    if backends.get("cpu") != GLOO:
        _say_why_not_replaced(asked, backends, rank)
        return None
    if clashing := [name for name in backends.values() if compat.shares_our_type(name)]:
        say_once(f"groups that also use {clashing[0]} stay on gloo: torch cannot put Theseus beside it", rank)
        return None
    needs_gpus = backends.get("cuda") == GLOO and torch.cuda.is_available()
    if backends.get("cuda") == GLOO and not (bound and needs_gpus):
        del backends["cuda"]
    reconfigurable = arguments.get("enable_reconfigure")
    if reconfigurable and (len(backends) > 1 or needs_gpus):
        say_once(_RECONFIGURABLE, rank)
        return None
    stays = (len(backends) > 1 or needs_gpus) and factory.compiled_adapter() is None
    backends["cpu"] = groups.NAME
    ours = groups.NAME if len(backends) == 1 else ",".join(f"{device}:{name}" for device, name in backends.items())
    # The members of a reconfigurable group come at any time. Their handles show whether they have chosen alike.
    if stays and arguments["group_rank"] is not None and not reconfigurable:
        # The store that torch would give our backend.
        store = compat.PrefixStore("cpu/", compat.PrefixStore(f"{arguments['group_name']}/", arguments["store"]))
        timeout = (arguments.get("timeout") or dist.default_pg_timeout).total_seconds()
        rendezvous.decline(store, arguments["group_rank"], arguments["group_size"], timeout, choice_of(GLOO, asked))
    if stays:
        say_once(_needs_compiled("groups that also serve GPUs"), rank)
        return None
    say_once(_REPLACED, rank)
    if GLOO in backends.values():
        say_once(_OTHER_DEVICES, rank)
    return ours


def add_gpus(group: Any, asked: str, store: Any, timeout: timedelta, rank: int) -> None:
    """Collective. Complete a replaced group whose GPU tensors gloo would have taken too."""
    if compat.backends_by_device(asked).get("cuda") != GLOO or not _all_see_gpus(groups.backend_of(group)):
        return
    say_once(_OTHER_DEVICES, rank)
    place = compat.PrefixStore("cuda/", store), group.rank(), group.size(), timeout
    with kept():
        compat.add_gloo_for_gpus(group, lambda: dist.ProcessGroupGloo(*place))


def hook_constructor() -> None:
    """Let ProcessGroupGloo(...) return our backend. The class stays the same, whoever has imported it."""
    if not dist.is_gloo_available():
        return
    gloo: Any = dist.ProcessGroupGloo
    allocate = gloo.__new__

    def new(cls: type, *args: Any, **kwargs: Any) -> Any:
        ours = None if _keep.get() or not is_replaced() else deferring_signals(_construct)(cls, args, kwargs)
        return allocate(cls) if ours is None else ours

    gloo.__new__ = staticmethod(new)


def _construct(cls: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Return our backend for the arguments of ProcessGroupGloo; None leaves them to gloo."""
    from theseus_py.torch import factory, rendezvous

    given = dict(zip(("store", "rank", "size", "timeout", "enable_reconfigure"), args, strict=False), **kwargs)
    store, rank, size = (given.pop(name, None) for name in ("store", "rank", "size"))
    if not (isinstance(store, compat.Store) and isinstance(rank, int) and isinstance(size, int)):
        return None  # gloo says what is wrong
    options = given.pop("options", None) or given.pop("timeout", dist.default_pg_timeout)
    reconfigurable = given.pop("enable_reconfigure", False) or getattr(options, "enable_reconfigure", False)
    if reconfigurable and torch.cuda.is_available():
        say_once(_RECONFIGURABLE, rank)
        return None
    if cls is not dist.ProcessGroupGloo:
        say_once(f"groups of {cls.__name__}, a subclass of ProcessGroupGloo, stay on gloo", rank)
        return None
    if given:
        say_once(f"groups of ProcessGroupGloo with the arguments {', '.join(given)} stay on gloo", rank)
        return None
    timeout, selects_devices = _timeout_and_devices(options)
    stays = factory.compiled_adapter() is None
    if stays and not reconfigurable:
        rendezvous.decline(store, rank, size, timeout, GLOO)
    if stays:
        say_once(_needs_compiled("groups that the program makes with ProcessGroupGloo"), rank)
        return None
    say_once(_REPLACED, rank)
    if selects_devices:
        say_once("the devices in gloo's options are not used; GLOO_SOCKET_IFNAME selects the interfaces", rank)
    name = getattr(options, "group_name", "")
    ranks = getattr(options, "global_ranks_in_group", [])
    place = store, rank, size, timeout, name, ranks if len(ranks) == size else []
    backend = factory.create(*place, GLOO, _stand_in(), reconfigurable=reconfigurable, choice=groups.NAME)
    backend.make_gloo = functools.cache(functools.partial(cls, *args, **kwargs))
    backend.all_see_gpus = not reconfigurable and _all_see_gpus(backend)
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
        """Also keeps what is needed to make a real gloo for other devices."""

    def backend_for(device: torch.device, backend: Any, needs_gloo: bool) -> Any:
        if type(backend) is not BackendInPlaceOfGloo:
            return None
        kind = torch.device(device).type
        if needs_gloo:
            say_once("with this torch, a ProcessGroup that the program assembles stays on gloo", backend.rank())
        elif kind == "cpu" or (kind == "cuda" and not backend.all_see_gpus):
            return backend
        else:
            say_once(_OTHER_DEVICES, backend.rank())
        with kept():
            return backend.make_gloo()

    compat.wrap_assembly(backend_for, groups.backend_of)
    return BackendInPlaceOfGloo
