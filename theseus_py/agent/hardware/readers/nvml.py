"""Reads the job's GPUs through NVML, which creates no CUDA context and so takes no GPU memory."""

from __future__ import annotations

import ctypes
from collections import defaultdict
from collections.abc import Collection, Iterable
from ctypes import byref, c_char, c_uint, c_ulonglong, c_void_p
from pathlib import Path
from typing import NamedTuple

from theseus_py.agent.hardware.judges.gpu import GpuState

__all__ = ["LIBRARY", "Gpu", "Nvml", "uses_cuda"]

LIBRARY = "libnvidia-ml.so.1"
_NO_FUNCTION, _LOST = 13, 15
_ERRORS = {10: "the driver times out", 16: "it needs a reset", 999: "the driver reports an unknown error"}
_XID_EVENTS = 8
_SM_CLOCK, _UNCORRECTED, _VOLATILE = 1, 1, 0
_IDLE = 1  # among the reasons for a clock
_WORKING_STATES = (0, 1, 2)  # P0 to P2
_MOST_PROCESSES, _MOST_EVENTS = 256, 64


class _PciInfo(ctypes.Structure):
    _fields_ = (
        ("legacy_id", c_char * 16),
        *((name, c_uint) for name in ("domain", "bus", "device", "model", "subsystem")),
        ("id", c_char * 32),
    )


class _Process(ctypes.Structure):
    _fields_ = (("pid", c_uint), ("memory", c_ulonglong), ("instances", c_uint * 2))


class _Event(ctypes.Structure):
    _fields_ = (("device", c_void_p), ("type", c_ulonglong), ("data", c_ulonglong), ("instances", c_uint * 2))


class _Utilization(ctypes.Structure):
    _fields_ = (("gpu", c_uint), ("memory", c_uint))


class Gpu(NamedTuple):
    """`address` is on the PCI bus. Unlike an index, it is the same in every container."""

    handle: int
    address: str
    model: str


def uses_cuda(pid: int) -> bool:
    """Returns whether a process has loaded CUDA's driver."""
    try:
        return b"/libcuda.so" in Path(f"/proc/{pid}/maps").read_bytes()
    except OSError:
        return False


class Nvml:
    """A session. Raises OSError without the library or the driver. What a driver cannot answer stays unknown."""

    def __init__(self, library: str) -> None:
        self._library = ctypes.CDLL(library)
        if code := self._call("Init_v2"):
            raise OSError(f"nvmlInit_v2 returned {code}")
        self.gpus: list[Gpu] = []
        self._events = c_void_p()
        self._call("EventSetCreate", byref(self._events))

    def close(self) -> None:
        """An open session would keep an operator from resetting a GPU."""
        if self._events:
            self._call("EventSetFree", self._events)
        self._call("Shutdown")

    def visible(self) -> list[Gpu]:
        return [gpu for index in range(self._number("DeviceGetCount_v2") or 0) if (gpu := self._gpu(index))]

    def find(self, pids: Collection[int]) -> None:
        """Adds the GPUs of these processes to `gpus`."""
        visible = self.visible()
        users = {gpu: self._pids(gpu) for gpu in visible}
        used = [gpu for gpu in visible if not users[gpu].isdisjoint(pids)]
        # In a container, NVML may list no processes, or their pids outside. It then shows only the container's GPUs.
        if not used and len(visible) <= len(pids):
            used = [gpu for gpu in visible if not any(map(uses_cuda, users[gpu]))]
        self.add(used)

    def add(self, gpus: Iterable[Gpu]) -> None:
        for gpu in gpus:
            if gpu not in self.gpus:
                self.gpus.append(gpu)
                if self._events:
                    self._call("DeviceRegisterEvents", c_void_p(gpu.handle), c_ulonglong(_XID_EVENTS), self._events)

    def read(self, *, memory: bool) -> dict[Gpu, GpuState]:
        """`memory`: also the memory's errors, which are otherwise read only after an Xid."""
        xids, event = defaultdict(list), _Event()
        for _ in range(_MOST_EVENTS if self._events and self.gpus else 0):
            if self._call("EventSetWait_v2", self._events, byref(event), 0):
                break
            xids[event.device].append(event.data)
        return {gpu: self._state(c_void_p(gpu.handle), tuple(xids[gpu.handle]), memory) for gpu in self.gpus}

    def _state(self, device: c_void_p, xids: tuple[int, ...], memory: bool) -> GpuState:
        reasons = c_ulonglong()
        code = self._call("DeviceGetCurrentClocksEventReasons", device, byref(reasons))
        if code == _NO_FUNCTION:  # an older driver
            code = self._call("DeviceGetCurrentClocksThrottleReasons", device, byref(reasons))
        state = GpuState(code == _LOST, _ERRORS.get(code, ""), xids, 0 if code else reasons.value)
        if state.is_lost or state.error:
            return state
        if not state.reasons & _IDLE:
            clock, most = (self._number(f"DeviceGet{name}ClockInfo", device, _SM_CLOCK) for name in ("", "Max"))
            state = state._replace(clock=clock / most if clock and most else None, computes=self._computes(device))
            if self._number("DeviceGetPerformanceState", device) in _WORKING_STATES:
                state = state._replace(lanes=self._number("DeviceGetCurrPcieLinkWidth", device))
        if memory or xids:
            errors, rows = c_ulonglong(), [c_uint() for _ in range(4)]
            if not self._call("DeviceGetTotalEccErrors", device, _UNCORRECTED, _VOLATILE, byref(errors)):
                state = state._replace(uncorrected=errors.value)
            if not self._call("DeviceGetRemappedRows", device, *map(byref, rows)):
                state = state._replace(remapping_is_pending=bool(rows[2]), remapping_has_failed=bool(rows[3]))
        return state

    def _computes(self, device: c_void_p) -> bool | None:
        """Goes by the memory, because a kernel that spins in a collective counts as full use of the GPU."""
        use = _Utilization()
        return None if self._call("DeviceGetUtilizationRates", device, byref(use)) else bool(use.memory)

    def _gpu(self, index: int) -> Gpu | None:
        device, pci = c_void_p(), _PciInfo()
        if self._call("DeviceGetHandleByIndex_v2", index, byref(device)):
            return None
        if self._call("DeviceGetPciInfo_v3", device, byref(pci)):
            return None
        return Gpu(device.value or 0, f"{pci.domain:04x}:{pci.bus:02x}:{pci.device:02x}.0", f"{pci.model:x}")

    def _pids(self, gpu: Gpu) -> set[int]:
        # Twice the room, in case a driver's entries are longer than the header's.
        count, processes = c_uint(_MOST_PROCESSES), (_Process * (2 * _MOST_PROCESSES))()
        code = self._call("DeviceGetComputeRunningProcesses_v3", c_void_p(gpu.handle), byref(count), processes)
        return set() if code else {each.pid for each in processes[: count.value]}

    def _number(self, name: str, *arguments: object) -> int | None:
        result = c_uint()
        return None if self._call(name, *arguments, byref(result)) else result.value

    def _call(self, name: str, *arguments: object) -> int:
        function = getattr(self._library, f"nvml{name}", None)
        return _NO_FUNCTION if function is None else int(function(*arguments))
