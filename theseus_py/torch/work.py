"""The Python adapter's handle of a call."""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.futures import Future

from theseus_py import _core
from theseus_py.errors import InvalidArgument, TheseusError
from theseus_py.torch import compat


def torch_error(error: TheseusError) -> Exception:
    """Return what torch's users expect: DistBackendError, unless the call was refused."""
    return error if isinstance(error, InvalidArgument) else dist.DistBackendError(str(error))


def seconds_of(timeout: timedelta | float | None) -> float:
    """Return a timeout in seconds; negative where none is given, as torch's own "unset" is."""
    if timeout is None:
        return -1.0
    return timeout.total_seconds() if isinstance(timeout, timedelta) else float(timeout)


class Work(compat.PrivateWorkMethods, dist.Work):
    """A running or finished call of the group."""

    def __init__(self, call: _core.ProcessGroupCall, results: list[torch.Tensor]) -> None:
        super().__init__()
        self._call = call
        self._results = results
        self._future: Future[Any] | None = None
        self._lock = threading.Lock()

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Wait for the result. Raises RuntimeError if the call fails or times out."""
        try:
            self._call.wait(seconds_of(timeout))
        except TheseusError as error:
            raise torch_error(error) from None
        return True

    def synchronize(self) -> None:
        self.wait()

    def is_completed(self) -> bool:
        return self._call.done()

    def is_success(self) -> bool:
        return self.is_completed() and self.exception() is None

    def exception(self) -> BaseException | None:
        failure = self._call.failure
        return None if failure is None else dist.DistBackendError(failure)

    def result(self) -> list[torch.Tensor]:
        return self._results

    def source_rank(self) -> int:
        return self._call.source

    def get_future(self) -> Future[Any]:
        """Return the future of the result tensors; it holds, and then() passes on, the error of a failed call."""
        with self._lock:
            if self._future is None:
                ended: Future[Any] = Future()
                # Future.set_exception would crash DDP's reducer, which takes the value for tensors; a callback that
                # raises makes an error that C++ understands.
                self._future = ended.then(self._value)
                if not self._call.then(lambda: ended.set_result(None)):
                    ended.set_result(None)
            return self._future

    def _value(self, _: Future[Any]) -> list[torch.Tensor]:
        if (error := self.exception()) is not None:
            raise error
        return self._results
