"""Finds out with a few UDP datagrams which NICs share a switch, and how large a packet passes between two NICs."""

from __future__ import annotations

import contextlib
import json
import random
import select
import socket
import struct
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from theseus_py.check.cluster.hosts import Nic
from theseus_py.check.part import meet
from theseus_py.check.row import Row

# linux/in.h
_IP_PKTINFO, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE = 8, 10, 3
_HEADERS = 28  # of IPv4 and UDP
_SIZES = (576, 1280, 1400, 1450, 1500, 2048, 4096, 4200, 8192)
_REPEATS, _PERIOD_SECONDS, _LINGER_SECONDS = 3, 0.3, 0.4
_RECEIVE_BUFFER = 8 << 20


class _Listener:
    """Keeps what the other hosts of this check have sent. Without its port, it hears nothing."""

    def __init__(self, token: bytes, port: int, host: str, nics: Sequence[Nic]) -> None:
        self._token, self._host = token, host
        self._names = {socket.if_nametoindex(nic.interface): nic.name for nic in nics}
        self.heard: dict[str, dict[tuple[str, str], str]] = defaultdict(dict)  # by own NIC: each sender's subnet
        self.sizes: dict[tuple[str, str, str], Counter[int]] = defaultdict(
            Counter
        )  # by sender's host, its NIC, own NIC
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        with contextlib.suppress(OSError):
            self._socket.bind(("", port))

    def listen(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0 and select.select([self._socket], [], [], left)[0]:
            data, notes, _, _ = self._socket.recvmsg(1 << 16, socket.CMSG_SPACE(12))
            if data.startswith(self._token) and notes:
                with contextlib.suppress(msgspec.DecodeError):
                    said = msgspec.json.decode(data[len(self._token) :], type=tuple[str, str, str, str])
                    self._take(said, len(data) + _HEADERS, struct.unpack_from("i", notes[0][2])[0])

    def _take(self, said: tuple[str, str, str, str], size: int, interface: int) -> None:
        host, nic, subnet, target = said
        if target:
            self.sizes[host, nic, target][size] += 1
        elif host != self._host and interface in self._names:
            self.heard[self._names[interface]][host, nic] = subnet


def _sender(nic: Nic) -> socket.socket:
    """Linux sends a broadcast through the interface of its source address. No packet is fragmented."""
    made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    made.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)
    made.bind((nic.address, 0))
    return made


def exchange(
    token: str, port: int, host: str, nics: list[Any], targets: list[tuple[str, str, str, int]]
) -> Iterator[Row]:
    """Yields one row: for each NIC how many of each subnet it hears, and the largest packet of each path.

    That packet comes with whether it has arrived every time. A target has the own NIC, the name and address of
    another host's, and the smaller of their MTUs.
    """
    own = {nic.name: nic for nic in msgspec.convert(nics, list[Nic])}
    listener = _Listener(token.encode(), port, host, list(own.values()))
    senders = {name: _sender(nic) for name, nic in own.items()}

    def send(nic: str, target: str, address: str, size: int) -> None:
        data = (token + json.dumps([host, nic, own[nic].subnet, target])).encode().ljust(size - _HEADERS)
        with contextlib.suppress(OSError):  # what does not arrive is the result
            senders[nic].sendto(data, (address, port))

    meet()
    for turn in range(2 * _REPEATS):
        early = random.uniform(0, _PERIOD_SECONDS)  # or all hosts would send at once
        listener.listen(early)
        # The broadcasts come last, since on a large flat network they overflow the receivers' buffers.
        for nic in own if turn >= _REPEATS else ():
            send(nic, "", "255.255.255.255", 0)
        for nic, target, address, mtu in targets if turn < _REPEATS else ():
            for size in (mtu, *(each for each in _SIZES if each < mtu)):
                send(nic, target, address, size)
            listener.listen(0.002)
        listener.listen(_PERIOD_SECONDS - early)
    listener.listen(_LINGER_SECONDS)
    heard = {nic: dict(Counter(senders.values())) for nic, senders in listener.heard.items()}
    largest = [[*path, max(sizes), sizes[max(sizes)] == _REPEATS] for path, sizes in listener.sizes.items()]
    yield Row("cabling", host, values={"heard": heard, "largest": largest})
