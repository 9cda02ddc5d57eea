"""Serves the report of a growing record over HTTP. It has one page, takes no input, and asks for no password."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from theseus_common.bounded_server import BoundedServer
from theseus_py.report.page import page_of
from theseus_py.report.reader import Reader, Record, newest_record
from theseus_py.report.summary import Summary

__all__ = ["Server"]

_HOST_HEADER = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+?)\.?)(?::\d+)?")
_SILENT_SECONDS = 180.0  # two of the longest samples
_REST = 4  # times as long as a page took, so that the browsers of a long job cannot keep a core busy


class Server(BoundedServer):
    """Listens from its creation on; call `serve_forever` in a `with` block. Port 0 takes any free one.

    Raises ValueError and OSError if the record cannot be read or the address cannot be used.
    """

    def __init__(self, file: Path, address: str, port: int, refresh: float) -> None:
        self._reader, self._refresh = Reader(file), refresh
        self._lock = threading.Lock()
        self._page, self._fresh_until = b"", 0.0
        self.page()
        try:
            self.address_family, _, _, _, place = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
            super().__init__(place, _Handler)
        except (OSError, UnicodeError) as error:
            reason = getattr(error, "strerror", None) or error
            raise ValueError(f"cannot listen at {address!r}, port {port} (--address, --port): {reason}") from error
        self._address = ipaddress.ip_address(str(self.server_address[0]))
        self._names = {"localhost", address.lower()}
        if not self.is_loopback:
            self._names |= {socket.gethostname().lower(), socket.getfqdn().lower()}

    @property
    def is_loopback(self) -> bool:
        return self._address.is_loopback

    @property
    def url(self) -> str:
        host = f"[{self._address}]" if self._address.version == 6 else str(self._address)
        return f"http://{socket.gethostname() if self._address.is_unspecified else host}:{self.server_address[1]}/"

    def page(self) -> bytes:
        """Returns the current page. Raises ValueError and OSError."""
        with self._lock:
            begin = time.monotonic()
            if begin >= self._fresh_until:
                self._page = page_of(Summary(self._current()), self._refresh).encode()
                self._fresh_until = begin + (1 + _REST) * (time.monotonic() - begin)
            return self._page

    def _current(self) -> Record:
        """Each run of a job has its own file."""
        record = self._reader.read()
        if record.ended or time.time() > record.end + _SILENT_SECONDS:
            with contextlib.suppress(ValueError):  # a file that is not named like a record
                newest = newest_record(self._reader.file.parent, record.job)
                self._reader = self._reader if newest == self._reader.file else Reader(newest)
        return self._reader.read()

    def answers_to(self, host_header: str) -> bool:
        """Whether a request is meant for this server.

        A web site can point its own name at this address, and its scripts could then read the page. It cannot make a
        browser send a numeric address or one of our names. The port may differ, as it does through an SSH tunnel.
        """
        found = _HOST_HEADER.fullmatch(host_header.strip().lower())
        if found is None:
            return False
        try:
            return ipaddress.ip_address(found[1] or found[2]).is_loopback or not self.is_loopback
        except ValueError:
            return found[2] in self._names


class _Handler(BaseHTTPRequestHandler):
    server: Server
    timeout = 10.0

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # a closed tab
            super().handle()

    def do_GET(self) -> None:
        hosts = self.headers.get_all("Host", [])
        if len(hosts) != 1 or not self.server.answers_to(hosts[0]):
            self._refuse(HTTPStatus.FORBIDDEN, "unknown host name: use the address, or pass the name to --address")
        elif self.path.partition("?")[0] != "/":
            self._refuse(HTTPStatus.NOT_FOUND, "the report is at /")
        else:
            try:
                page = self.server.page()
            except (ValueError, OSError) as error:
                self._refuse(HTTPStatus.SERVICE_UNAVAILABLE, f"the record cannot be read: {error}")
            else:
                self._answer(HTTPStatus.OK, "text/html", page)

    def _refuse(self, status: HTTPStatus, reason: str) -> None:
        self._answer(status, "text/plain", reason.encode(errors="backslashreplace"))

    def _answer(self, status: HTTPStatus, kind: str, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("X-Frame-Options", "DENY")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """A line for each refresh would bury the address."""
