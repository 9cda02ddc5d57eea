"""Exceptions: one class per error code of the runtime, all of them RuntimeErrors that carry `code` and `message`.

The codes are NCCL's ncclResult_t.
"""

from __future__ import annotations

from typing import ClassVar

__all__ = [
    "InternalError",
    "InvalidArgument",
    "InvalidUsage",
    "RemoteError",
    "SystemError_",
    "TheseusError",
    "Timeout",
    "UnhandledCudaError",
    "from_code",
]


class TheseusError(RuntimeError):
    """The base class of all errors. `message` names the cause and the remedy."""

    code: ClassVar[int] = 3

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message


class UnhandledCudaError(TheseusError):
    """The CUDA driver refused a call."""

    code = 1


class SystemError_(TheseusError):
    """A system call failed, or memory or descriptors ran out."""

    code = 2


class InternalError(TheseusError):
    """A defect in Theseus itself."""

    code = 3


class InvalidArgument(TheseusError, ValueError):
    """An argument is invalid."""

    code = 4


class InvalidUsage(TheseusError):
    """The call is not allowed in this state, or the ranks' calls do not match."""

    code = 5


class RemoteError(TheseusError):
    """Another rank died, or the network to it failed."""

    code = 6


class Timeout(TheseusError, TimeoutError):
    """The timeout expired."""

    code = 8


_CLASSES: dict[int, type[TheseusError]] = {
    error.code: error
    for error in (UnhandledCudaError, SystemError_, InternalError, InvalidArgument, InvalidUsage, RemoteError, Timeout)
}


def from_code(code: int, message: str) -> TheseusError:
    """Return the exception for an error code of the runtime; an unknown code gives an InternalError that names it."""
    known = _CLASSES.get(code)
    if known is None:
        return InternalError(f"{message} (unknown error code {code})")
    return known(message)
