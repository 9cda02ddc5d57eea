"""Every private name of torch that the backend uses, and what differs between torch's releases.

Nothing here compares versions: each function looks for what it needs. Something optional that is missing is left out;
anything else becomes an UnsupportedTorch.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import inspect
import weakref
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

# Gets the call to make, and its arguments by name, which it may change first.
Wrapper = Callable[[Callable[[], Any], dict[str, Any]], Any]
# torch's stubs describe only one release.
_c10d: Any = c10d
_ProcessGroup: Any = dist.ProcessGroup
PrefixStore, Store = _c10d.PrefixStore, _c10d.Store
_CPU = torch.device("cpu")


class UnsupportedTorch(RuntimeError):
    """This release of torch has changed something that the backend cannot do without."""


@contextlib.contextmanager
def _needed_to(purpose: str) -> Iterator[None]:
    try:
        yield
    except (AttributeError, KeyError, TypeError) as error:
        raise UnsupportedTorch(
            f"Theseus cannot {purpose} in torch {torch.__version__} ({type(error).__name__}: {error}); "
            "upgrade Theseus, or use a release of torch that its PyTorch guide lists"
        ) from None


# --- Hooks in torch.distributed's functions.


def _wrap(name: str, wrapper: Wrapper, *needed: str) -> bool:
    original = getattr(c10d, name, None)
    if original is None or not set(needed) <= set((signature := inspect.signature(original)).parameters):
        return False

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(*args, **kwargs)
        return wrapper(lambda: original(*bound.args, **bound.kwargs), bound.arguments)

    setattr(c10d, name, wrapped)
    if getattr(dist, name, None) is original:
        setattr(dist, name, wrapped)
    return True


def wrap_group_creation(wrapper: Wrapper) -> bool:
    """Hook the function that makes every group, which returns it and its store. False if torch has no such one."""
    return _wrap("_new_process_group_helper", wrapper, "backend", "group_rank", "group_size", "group_name", "store")


def wrap_monitored_barrier(wrapper: Wrapper) -> None:
    """Hook dist.monitored_barrier."""
    _wrap("monitored_barrier", wrapper, "group", "timeout", "wait_all_ranks")


def wrap_timeout_change(wrapper: Wrapper) -> None:
    """Hook the function that changes the timeout of a group."""
    _wrap("_set_pg_timeout", wrapper, "group", "timeout")


def plugins() -> dict[str, Any]:
    """Return torch's table of backends that are not built in, by names in capitals; an empty one if it has none."""
    return getattr(dist.Backend, "_plugins", {})


def leave_recording_to(name: str) -> None:
    """Keep torch from attaching its own flight recorder hook to the groups of a backend."""
    if hasattr(c10d, "_FR_SELF_RECORDING_BACKENDS"):
        _c10d._FR_SELF_RECORDING_BACKENDS.add(name)


# --- Groups.


def backends_by_device(asked: str) -> dict[str, str]:
    """Return the backend that a string such as "gloo" or "cpu:gloo,cuda:nccl" gives each type of device."""
    with _needed_to("read a group's backends"):
        return {
            device: str(name) for device, name in c10d.BackendConfig(dist.Backend(asked)).device_backend_map.items()
        }


def shares_our_type(name: str) -> bool:
    """Return whether a backend has the BackendType CUSTOM. A group gives all devices its first backend of a type."""
    return bool(getattr(dist.Backend, "backend_type_map", {}).get(name) == dist.ProcessGroup.BackendType.CUSTOM)


def add_gloo_for_gpus(group: Any, gloo: Callable[[], Any]) -> None:
    """Give a group the backend that `gloo` makes for its CUDA tensors, unless it has one."""
    with _needed_to("replace gloo"):
        if not serves_other_devices(group):
            group._register_backend(torch.device("cuda"), dist.ProcessGroup.BackendType.GLOO, gloo())


def cpu_backend(group: Any) -> Any:
    """Return the backend of a group's CPU tensors, or None."""
    with _needed_to("find a group's backend"):
        if _CPU not in group._device_types:
            return None
        backend = group._get_backend(_CPU)
    return getattr(backend, "wrapped_pg", backend)  # under TORCH_DISTRIBUTED_DEBUG=DETAIL


def serves_other_devices(group: Any) -> bool:
    """Return whether a group with a backend for CPU tensors has another one."""
    return len(group._device_types) > 1


def set_backend_timeout(backend: Any, timeout: timedelta) -> None:
    """Set the timeout of one of our adapters."""
    backend._set_default_timeout(timeout)


def set_default_backend(group: Any, kind: str) -> None:
    """Set the BackendType that answers for the group. Early releases fix it when the group is made."""
    if hasattr(group, "_set_default_backend"):
        group._set_default_backend(getattr(dist.ProcessGroup.BackendType, kind))


def rename_backend(group: Any, asked: str, store: Any) -> None:
    """Make dist.get_backend and dist.get_backend_config give `asked`."""
    with _needed_to("replace gloo"):
        _c10d._world.pg_map[group] = (asked, store)
        _c10d._world.pg_backend_config[group] = str(c10d.BackendConfig(dist.Backend(asked)))


def forward_queries(backend_of: Callable[[Any], Any]) -> None:
    """Let `backend_of(group)` answer where torch's ProcessGroup knows only its built-in backends."""
    name = _ProcessGroup.name

    def forward(method: str, answer: Callable[[Any], Any]) -> None:
        original = getattr(_ProcessGroup, method, None)

        def forwarded(group: Any) -> Any:
            backend = backend_of(group)
            ours = backend is not None and (name(group) == "custom" or backend.name() in name(group))
            return answer(backend) if ours else original(group)  # type: ignore[misc]

        if original is not None:
            setattr(_ProcessGroup, method, forwarded)

    forward("name", lambda backend: backend.label)
    forward("_get_backend_name", lambda backend: backend.label)
    forward("_get_sequence_number_for_group", lambda backend: backend._get_sequence_number_for_group())
    forward("_set_sequence_number_for_group", lambda backend: backend._set_sequence_number_for_group())


# --- Groups that a program assembles itself.


def gloo_options(given: Any) -> tuple[timedelta, bool]:
    """Return the timeout in gloo's options object, and whether that selects network devices."""
    with _needed_to("read gloo's options"):
        try:
            return given._timeout, bool(given._devices)
        except TypeError:  # a release whose devices have no Python class
            return given._timeout, True


@functools.cache
def add_gloo_statics(adapter: type) -> None:
    """Give an adapter's class the static members of ProcessGroupGloo, which programs also reach through a backend."""
    for name in ("create_device", "create_default_device", "Device", "_Options"):
        if member := getattr(getattr(dist, "ProcessGroupGloo", None), name, None):
            setattr(adapter, name, staticmethod(member))


def group_around(backend: Any, store: Any) -> Any:
    """Return a ProcessGroup of CPU tensors for one of our adapters, outside torch's global state."""
    if isinstance(backend, dist.ProcessGroup):
        return backend
    with _needed_to("assemble a process group"):
        group = _ProcessGroup(store, backend.rank(), backend.size())
        group._register_backend(_CPU, dist.ProcessGroup.BackendType.CUSTOM, backend)
    set_default_backend(group, "CUSTOM")
    return group


def wrap_assembly(backend_for: Callable[[Any, Any, bool], Any], backend_of: Callable[[Any], Any]) -> None:
    """Hook the methods with which a program gives a ProcessGroup its backends.

    `backend_for(device, backend, needs_gloo)` returns what is registered instead, or None for a backend that is not
    ours. Ours is never given the type GLOO, because torch's DDP logger would cast it to gloo's class. `needs_gloo`: the
    group has that type for good.
    """
    with _needed_to("replace gloo"):
        register, kinds = _ProcessGroup._register_backend, dist.ProcessGroup.BackendType
    set_default = getattr(_ProcessGroup, "_set_default_backend", None)
    name = _ProcessGroup.name

    def register_backend(group: Any, device: Any, backend_type: Any, backend: Any = None) -> None:
        chosen = backend_for(device, backend, set_default is None and name(group) == "gloo")
        if chosen is not backend or backend is None:
            return register(group, device, backend_type, chosen or backend)  # type: ignore[no-any-return]
        register(group, device, kinds.CUSTOM, backend)
        if set_default is not None and name(group) in ("gloo", "undefined"):
            set_default(group, kinds.CUSTOM)

    def set_default_backend(group: Any, backend_type: Any) -> None:
        ours = backend_type == kinds.GLOO and backend_of(group) is not None
        set_default(group, kinds.CUSTOM if ours else backend_type)  # type: ignore[misc]

    _ProcessGroup._register_backend = register_backend
    if set_default is not None:
        _ProcessGroup._set_default_backend = set_default_backend


# --- What the Python adapter needs.


def premul_factor(op: Any) -> float:
    """Return the factor of a ReduceOp.PREMUL_SUM."""
    return float(op.factor if hasattr(op, "factor") else op.__getstate__()[1])


def no_error() -> Any:
    """Return what `get_error` gives for a backend that reports no failure."""
    with _needed_to("answer get_error"):
        return torch._C._distributed_c10d.ErrorType.SUCCESS


@functools.cache
def _keeps_python_work() -> bool:
    """Return whether torch's C++ code keeps a Work of a Python class alive. If not, its methods are lost."""
    made: list[Any] = []

    class Probe(_ProcessGroup):  # type: ignore[misc]
        def barrier(self, *_: Any) -> Any:
            work = type("Work", (dist.Work,), {})()
            made.append(weakref.ref(work))
            return work

    try:
        held = _ProcessGroup.barrier(Probe(0, 1), dist.BarrierOptions())
    except (RuntimeError, TypeError):  # not one of the old releases that lose it
        return True
    return held is not None and made[0]() is not None


def _is_held_in_cpp(work: Any) -> bool:
    """Read the C++ reference count, which no function gives. Only for the old releases, whose layout is settled."""
    address = ctypes.c_void_p.from_address(id(work) + object.__basicsize__).value  # pybind11's pointer to the object
    assert address is not None
    return ctypes.c_uint32.from_address(address + ctypes.sizeof(ctypes.c_void_p)).value > 1  # behind the vtable


_held_in_cpp: list[Any] = []


class PrivateWorkMethods:
    """What torch's internals need of the Python adapter's Work."""

    def __init__(self) -> None:
        super().__init__()
        self._may_be_lost = not _keeps_python_work()
        for work in list(_held_in_cpp):
            if not _is_held_in_cpp(work):
                with contextlib.suppress(ValueError):  # another thread was first
                    _held_in_cpp.remove(work)

    def __del__(self) -> None:
        """Stay alive for DDP and the functional collectives, which hold their work in C++."""
        if self._may_be_lost and _is_held_in_cpp(self):
            _held_in_cpp.append(self)

    def _source_rank(self: Any) -> Any:
        return self.source_rank()


def _alias(method: str) -> Callable[..., Any]:
    return lambda self, *args, **kwargs: getattr(self, method)(*args, **kwargs)


class PrivateGroupMethods:
    """The private names under which torch calls the methods of the Python adapter."""

    _allgather_base = _alias("all_gather_single")
    _reduce_scatter_base = _alias("reduce_scatter_single")
    _start_coalescing = _alias("startCoalescing")
    _end_coalescing = _alias("endCoalescing")
    _set_default_timeout = _alias("set_timeout")
    _get_backend_name = _alias("name")
    _set_group_name = _alias("setGroupName")
    _set_group_desc = _alias("setGroupDesc")
    _get_sequence_number_for_group = _alias("getSequenceNumberForGroup")

    def _set_sequence_number_for_group(self) -> None:
        """Torch only requires that all ranks start from the same number."""

    @property
    def _device_types(self) -> list[torch.device]:
        return [_CPU]

    def _get_backend(self, device: torch.device) -> Any:
        if torch.device(device).type != "cpu":
            raise RuntimeError(f"this group serves CPU tensors alone, not {device}: mixing needs the compiled backend")
        return self
