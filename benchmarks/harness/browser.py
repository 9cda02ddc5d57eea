"""Headless Chromium, driven over the WebDriver protocol. The few requests that we need take no library."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from typing import Any

MISSING = "Chromium is missing: install chromium and chromium-driver"
_OFFLINE = "disable-quic no-first-run disable-background-networking disable-component-update disable-sync"


def has_browser() -> bool:
    """Whether `Browser` can work."""
    return all(map(shutil.which, ("chromium", "chromedriver")))


def _reserve_port() -> socket.socket:
    """Returns a socket that keeps a port free for a listener, over IPv4 and IPv6.

    Left to choose, chromedriver takes a free port of IPv6, and exits if IPv4 has that port in use.
    """
    both = socket.has_dualstack_ipv6()
    holder = socket.socket(socket.AF_INET6 if both else socket.AF_INET)
    if both:
        holder.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    holder.bind(("", 0))
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return holder


class Browser:
    """One window, which resolves no host name. Use in a `with` block. Raises RuntimeError."""

    def __init__(self, width: int = 1240, height: int = 900) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="chromium-", ignore_cleanup_errors=True)
        self._reserved = _reserve_port()
        self._port, self._session = self._reserved.getsockname()[1], "/session"
        self._driver = subprocess.Popen(
            ["chromedriver", f"--port={self._port}"],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            env={**os.environ, "TMPDIR": self._folder.name},
            start_new_session=True,
        )
        flags = ["headless", "disable-gpu", "disable-dev-shm-usage", "hide-scrollbars", *_OFFLINE.split()]
        flags += ["host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        flags += ["no-sandbox"] if os.geteuid() == 0 else []  # it does not start as root otherwise
        options = {"binary": shutil.which("chromium"), "args": [f"--{flag}" for flag in flags]}
        wanted = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
        try:
            self._await_driver()
            self._session += "/" + self._ask("", {"capabilities": {"alwaysMatch": wanted}})["sessionId"]
            self.resize(width, height)
        except BaseException:
            self.close()
            raise

    def _await_driver(self) -> None:
        said = ""
        for line in self._driver.stdout or ():
            if "started successfully" in line:
                return
            said += line
        raise RuntimeError(f"chromedriver did not start; it ended with status {self._driver.wait()} and said: {said}")

    def _ask(self, path: str, body: object) -> Any:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=120)
        try:
            connection.request("POST", self._session + path, json.dumps(body))
            answer = connection.getresponse()
            value = json.load(answer)["value"]
        finally:
            connection.close()
        if answer.status != 200:
            raise RuntimeError(f"Chromium: {value['message']}")
        return value

    def devtools(self, command: str, **parameters: object) -> Any:
        """Sends a command of Chromium's own protocol."""
        return self._ask("/goog/cdp/execute", {"cmd": command, "params": parameters})

    def resize(self, width: int, height: int) -> None:
        """Sets the size of the page's area."""
        self.devtools(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )

    def open(self, url: str) -> None:
        """Returns once the page has loaded."""
        self._ask("/url", {"url": url})

    def value(self, expression: str) -> Any:
        """Returns the value of a JavaScript expression, or what its promise resolves to."""
        return self._ask("/execute/sync", {"script": f"return {expression}", "args": []})

    def complaints(self) -> list[str]:
        """Returns what the console got since the last call, such as errors and refused requests."""
        return [entry["message"] for entry in self._ask("/se/log", {"type": "browser"})]

    def screenshot(self) -> bytes:
        """Returns the page's area as a PNG."""
        return base64.b64decode(self.devtools("Page.captureScreenshot")["data"])

    def close(self) -> None:
        """Ends the driver and the browser."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._driver.pid, signal.SIGKILL)
        self._driver.wait()
        self._reserved.close()
        if self._driver.stdout is not None:
            self._driver.stdout.close()
        self._folder.cleanup()

    def __enter__(self) -> Browser:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
