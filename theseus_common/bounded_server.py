"""The base of the HTTP servers. It limits the number of clients, and the time that each has for its request."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading
import time
from typing import Any

__all__ = ["BoundedServer"]

_MAX_CLIENTS = 64
_REQUEST_SECONDS = 10.0


class BoundedServer(socketserver.ThreadingTCPServer):
    """Gives each client a thread. The handler needs a `timeout` of its own, for clients that do not read."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, address: Any, handler: type[socketserver.BaseRequestHandler]) -> None:
        self._deadlines: dict[socket.socket, float] = {}
        self._deadlines_lock = threading.Lock()
        super().__init__(address, handler)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        with self._deadlines_lock:
            self._deadlines[request] = time.monotonic() + _REQUEST_SECONDS
            return len(self._deadlines) <= _MAX_CLIENTS

    def shutdown_request(self, request: Any) -> None:
        with self._deadlines_lock:
            self._deadlines.pop(request, None)
        super().shutdown_request(request)

    def service_actions(self) -> None:
        """Ends late requests. A socket's timeout would not, because it starts again with every byte."""
        with self._deadlines_lock:
            for client, deadline in self._deadlines.items():
                if time.monotonic() >= deadline:
                    with contextlib.suppress(OSError):
                        client.shutdown(socket.SHUT_RD)  # an answer that is slow to compute still goes out
