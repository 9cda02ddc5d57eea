"""What the kernel knows of a rank's process, which is not the agent's child."""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import weakref
from pathlib import Path

from theseus_common.pidfd import open_process

__all__ = ["ProcessState"]

_STATE, _FLAGS, _EXIT_CODE = 0, 6, 49  # fields of /proc/PID/stat, after the name
_PF_EXITING = 4
_PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 0xC040FF0B, 8
_PIDFD_INFO = struct.Struct("=Q52xi")  # mask, exit_code


class ProcessState:
    """Knows nothing of a process in another pid namespace."""

    def __init__(self, pid: int) -> None:
        self._stat = Path(f"/proc/{pid}/stat")
        self._pidfd = -1
        with contextlib.suppress(OSError):  # an old kernel, or a process that is gone
            self._pidfd = open_process(pid)
            weakref.finalize(self, os.close, self._pidfd)

    def is_stopped(self) -> bool:
        fields = self._fields()
        return bool(fields) and fields[_STATE] in "Tt"

    def exit_status(self) -> int | None:
        """Returns the status, or minus the signal. Before Linux 6.15, it is lost once the parent has read it."""
        fields = self._fields()
        # A reader without the permission sees 0.
        if len(fields) > _EXIT_CODE and int(fields[_FLAGS]) & _PF_EXITING and int(fields[_EXIT_CODE]):
            return _decoded(int(fields[_EXIT_CODE]))
        with contextlib.suppress(OSError, ValueError):
            answer = fcntl.ioctl(self._pidfd, _PIDFD_GET_INFO, _PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0))
            mask, status = _PIDFD_INFO.unpack(answer)
            return _decoded(status) if mask & _PIDFD_INFO_EXIT else None
        return None

    def _fields(self) -> list[str]:
        try:
            return self._stat.read_text(errors="replace").rpartition(")")[2].split()
        except OSError:
            return []


def _decoded(status: int) -> int:
    return -os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)
