"""The server of the agents' and the controller's metrics."""

import contextlib
import http.client
import select
import socket

from prometheus_client import CollectorRegistry, Gauge

from theseus_common import bounded_server
from theseus_common.metrics_server import MetricsServer


def test_a_silent_client_is_dropped_and_holds_no_scrape_up(capfd):
    registry = CollectorRegistry()
    Gauge("ranks", "Ranks", registry=registry).set(4)
    with (
        contextlib.closing(MetricsServer(registry, "127.0.0.1", 0)) as server,
        socket.create_connection(server.server_address, timeout=60) as silent,
        contextlib.closing(http.client.HTTPConnection(*server.server_address)) as scraper,
    ):
        scraper.request("GET", "/metrics")
        assert b"ranks 4.0" in scraper.getresponse().read()
        assert silent.recv(1) == b""
    assert capfd.readouterr().err == ""


def test_a_request_that_trickles_in_is_ended(monkeypatch):
    monkeypatch.setattr(bounded_server, "_REQUEST_SECONDS", 0.05)
    with (
        contextlib.closing(MetricsServer(CollectorRegistry(), "127.0.0.1", 0)) as server,
        socket.create_connection(server.server_address, timeout=60) as slow,
        contextlib.suppress(ConnectionError),
    ):
        while not select.select([slow], [], [], 0.05)[0]:
            slow.send(b"G")


def test_a_client_too_many_is_closed_until_another_leaves(monkeypatch):
    def scrape(client):
        with client, client.makefile("rb") as answer, contextlib.suppress(ConnectionError):
            client.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
            return answer.read()

    monkeypatch.setattr(bounded_server, "_MAX_CLIENTS", 1)
    with contextlib.closing(MetricsServer(CollectorRegistry(), "127.0.0.1", 0)) as server:
        first = socket.create_connection(server.server_address)
        assert not scrape(socket.create_connection(server.server_address))
        assert b"200 OK" in scrape(first)
        assert b"200 OK" in scrape(socket.create_connection(server.server_address))
