"""The time of a probe whose receiver reads late."""

import socket
import struct
import time
from types import SimpleNamespace

import pytest

from theseus_py.agent.peers import arrivals
from theseus_py.agent.peers.arrivals import KernelArrivals, last_stretch


@pytest.mark.parametrize(
    ("samples", "stretch"),
    [
        ([(0, 0), (1, 200), (5, 260), (20, 400), (30, 512)], (252, 25)),
        ([(0, 0), (10, 100), (50, 512)], (412, 40)),
        ([(0, 0), (10, 100), (49, 500), (55, 512)], (412, 45)),
        ([(0, 512)], None),
        ([(9, 100), (9.001, 512)], None),
        ([(0, 0), (10, 300)], None),
        ([], None),
    ],
    ids=["after a burst", "one late read", "a short rest", "all at once", "within a tick", "cut short", "no counts"],
)
def test_the_stretch_that_counts(samples, stretch):
    assert last_stretch([(at * 1e9, so_far) for at, so_far in samples], 512, 256) == (
        stretch and (stretch[0], stretch[1] * 1e9)
    )


@pytest.mark.parametrize(
    ("size", "window", "counts"),
    [(1000, 500, [0, 1000]), (9000, 2000, [0, 1000]), (9000, 500, [1000])],
    ids=["the end", "a slow path", "a closed window"],
)
def test_unread_bytes_count(size, window, counts):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as source,
        server.accept()[0] as destination,
    ):
        kernel = KernelArrivals(destination, size, window)
        source.sendall(bytes(1000))
        destination.recv(1000, socket.MSG_PEEK | socket.MSG_WAITALL)
        time.sleep(0.5)
        read_at = time.monotonic_ns()
        kernel.sample()
    assert [so_far for _, so_far in kernel.samples] == counts
    assert (kernel.samples[-1][0] < read_at) == (size == 1000)


@pytest.mark.parametrize(("idle_ms", "end_ms"), [(0, 100), (4, 98), (40, 62)])
def test_the_end_of_a_probe_allows_for_half_a_tick(monkeypatch, idle_ms, end_ms):
    monkeypatch.setattr(arrivals, "_TICK_NS", 4 * 10**6)
    monkeypatch.setattr(arrivals, "time", SimpleNamespace(monotonic_ns=lambda: 100 * 10**6))
    connection = SimpleNamespace(getsockopt=lambda *_: struct.pack("=52xI72xQ", idle_ms, 1000))
    assert KernelArrivals(connection, 1000, 500).samples == [(end_ms * 10**6, 1000)]
