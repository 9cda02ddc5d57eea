"""The server of the agents' and the controller's metrics."""

import contextlib
import http.client
import socket

from prometheus_client import CollectorRegistry, Gauge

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
