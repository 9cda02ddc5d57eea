"""CUDA graphs, as a user of the library makes them: by libcuda's own calls, or the emulator's."""

from __future__ import annotations

import ctypes
from functools import cache
from typing import Any, Protocol

from theseus_py import _core

_THREAD_LOCAL = 1  # CU_STREAM_CAPTURE_MODE_THREAD_LOCAL


@cache
def _libcuda() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1")


def cuda(name: str, *arguments: Any) -> None:
    """Calls a function of the driver. Raises RuntimeError if it fails, and AttributeError if the driver lacks it."""
    if code := getattr(_libcuda(), name)(*arguments):
        text = ctypes.c_char_p()
        _libcuda().cuGetErrorString(code, ctypes.byref(text))
        raise RuntimeError(f"{name}: {(text.value or b'unknown').decode()} ({code})")


class Graphs(Protocol):
    """Of one device."""

    def begin(self, stream: int) -> None: ...
    def end(self, stream: int) -> Any: ...
    def replay(self, graph: Any, stream: int) -> None: ...


class EmulatedGraphs:
    """Those of the emulator."""

    def __init__(self, driver: _core.Driver, ordinal: int) -> None:
        self._driver, self._ordinal = driver, ordinal

    def begin(self, stream: int) -> None:
        self._driver.begin_capture(self._ordinal, stream)

    def end(self, stream: int) -> Any:
        return self._driver.end_capture(self._ordinal, stream)

    def replay(self, graph: Any, stream: int) -> None:
        self._driver.replay(self._ordinal, graph, stream)


class CudaGraphs:
    """Those of libcuda.so.1. Graphs live until the process ends."""

    def __init__(self, driver: _core.Driver, ordinal: int) -> None:
        driver.set_current_device(ordinal)  # these calls need a context

    def begin(self, stream: int) -> None:
        cuda("cuStreamBeginCapture_v2", ctypes.c_void_p(stream), ctypes.c_int(_THREAD_LOCAL))

    def end(self, stream: int) -> Any:
        graph, executable = ctypes.c_void_p(), ctypes.c_void_p()
        cuda("cuStreamEndCapture", ctypes.c_void_p(stream), ctypes.byref(graph))
        cuda("cuGraphInstantiateWithFlags", ctypes.byref(executable), graph, ctypes.c_ulonglong(0))
        return executable

    def replay(self, graph: Any, stream: int) -> None:
        cuda("cuGraphLaunch", graph, ctypes.c_void_p(stream))


def graphs_of(driver: _core.Driver, ordinal: int) -> Graphs:
    """The graphs of a device."""
    return EmulatedGraphs(driver, ordinal) if driver.emulated else CudaGraphs(driver, ordinal)
