"""The HTTP server of Prometheus metrics. That of prometheus_client keeps a thread for ever for a silent client."""

from __future__ import annotations

import contextlib
import socket
import threading
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, make_wsgi_app

from theseus_common.bounded_server import BoundedServer


class _Handler(WSGIRequestHandler):
    timeout = 10.0

    def handle(self) -> None:
        with contextlib.suppress(TimeoutError, ConnectionError):
            super().handle()

    def log_message(self, format: str, *args: object) -> None:
        """Scrapes would fill the log."""


class MetricsServer(BoundedServer, WSGIServer):
    """Serves on a thread from its creation until `close`. Raises OSError or UnicodeError for an unusable address."""

    def __init__(self, registry: CollectorRegistry, address: str, port: int) -> None:
        self.address_family, *_, place = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
        super().__init__((str(place[0]), port), _Handler)
        self.set_app(make_wsgi_app(registry))
        threading.Thread(target=self.serve_forever, name="metrics", daemon=True).start()

    def close(self) -> None:
        """Stops serving, and frees the port."""
        self.shutdown()
        self.server_close()
