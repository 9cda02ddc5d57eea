"""Marked datagrams that the kernels time, so that neither a late process nor the sender's queue counts as network."""

from __future__ import annotations

import socket
import struct
import sys
from contextlib import suppress

from leveller.check.messages import Arrivals
from leveller.check.verdict import Probe

__all__ = ["ProbeSender", "mark", "prepare_receiver", "receive"]

# Linux's constants, which the socket module lacks.
_TIMESTAMPNS = 35
_TIMESTAMPING = 37
_SEND_TIMES = 1 << 1 | 1 << 4 | 1 << 7 | 1 << 8 | 1 << 11  # TX_SOFTWARE, SOFTWARE, OPT_ID, TX_SCHED, OPT_TSONLY
_AT_DRIVER, _AT_QUEUE = 0, 1
_BATCH = 256


def mark(sock: socket.socket, dscp: int) -> None:
    """Sets the DSCP of what the socket sends from now on."""
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, dscp << 2)
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, dscp << 2)


def _time_and_detail(ancillary: list[tuple[int, int, bytes]]) -> tuple[int, bytes]:
    """A message's time in nanoseconds, and what the IP layer says about it."""
    parts = {level == socket.SOL_SOCKET: data for level, _, data in ancillary}
    seconds, nanoseconds = struct.unpack_from("ll", parts[True])
    return seconds * 10**9 + nanoseconds, parts[False]


def prepare_receiver(sock: socket.socket) -> None:
    """Asks for each datagram's time and mark."""
    sock.setsockopt(socket.SOL_SOCKET, _TIMESTAMPNS, 1)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVTCLASS, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_RECVTOS, 1)


def receive(sock: socket.socket, token: bytes, arrivals: Arrivals) -> None:
    """Adds the probes that wait at the socket to `arrivals`."""
    with suppress(BlockingIOError):
        for _ in range(_BATCH):
            data, ancillary, _, _ = sock.recvmsg(64, 256, socket.MSG_DONTWAIT)
            if data[:-2] == token:
                time, tos = _time_and_detail(ancillary)
                arrivals.setdefault(int.from_bytes(data[-2:], "big"), (int.from_bytes(tos, sys.byteorder) >> 2, time))


class ProbeSender:
    """Sends all marks from one socket, so that ECMP gives them one path."""

    def __init__(self, sock: socket.socket, address: tuple[str, int], token: bytes) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, _TIMESTAMPING, _SEND_TIMES)
        self._socket, self._address, self._token = sock, address, token
        self._marks: list[int] = []
        self._times: dict[tuple[int, int], int] = {}

    def send(self, *dscps: int) -> list[int]:
        """Sends one probe with each mark, and returns their numbers."""
        first = len(self._marks)
        for dscp in dscps:
            mark(self._socket, dscp)
            try:
                self._socket.sendto(self._token + len(self._marks).to_bytes(2, "big"), self._address)
            except OSError as error:
                remedy = "check this host's firewall and routes"
                raise OSError(f"cannot send a UDP probe with DSCP {dscp} ({error.strerror}): {remedy}") from None
            self._marks.append(dscp)
        self._read_times()
        return list(range(first, len(self._marks)))

    def result(self, number: int, arrivals: Arrivals) -> Probe:
        """What became of a probe."""
        self._read_times()
        queued, left = self._times.get((number, _AT_QUEUE)), self._times.get((number, _AT_DRIVER))
        dscp, arrived = arrivals.get(number, (None, None))
        held = None if queued is None or left is None else (left - queued) / 1e9
        transit = None if arrived is None or left is None else (arrived - left) / 1e9
        return Probe(self._marks[number], dscp, held, transit)

    def _read_times(self) -> None:
        with suppress(BlockingIOError):
            while True:
                time, error = _time_and_detail(self._socket.recvmsg(0, 512, socket.MSG_ERRQUEUE)[1])
                place, number = struct.unpack_from("8xII", error)
                # Virtual switches in the same kernel report too. The first report is of this host's device.
                self._times.setdefault((number, place), time)
