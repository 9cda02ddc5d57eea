"""What the ranks of test_skew.py do: they run the exchanges that the test names, and check every element."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
from process.bodies import hear, join, main, say

from theseus_py import Communicator, TheseusError, _core, device, group

Matrix = list[list[int]]


def message(sender: int, receiver: int, count: int) -> np.ndarray:
    return np.arange(count, dtype=np.int32) * 64 + sender * 8 + receiver


class Exchange:
    """The buffers of one rank for a matrix of element counts, by sender and receiver."""

    def __init__(self, communicator: Communicator, matrix: Matrix) -> None:
        self.communicator = communicator
        self.rank, self.peers = communicator.rank, range(communicator.ranks)
        self.out = [message(self.rank, peer, matrix[self.rank][peer]) for peer in self.peers]
        self.received = np.full(sum(row[self.rank] for row in matrix), -1, np.int32)
        self.into = np.split(self.received, np.cumsum([row[self.rank] for row in matrix])[:-1])

    def check(self) -> None:
        for peer, part in enumerate(self.into):
            assert np.array_equal(part, message(peer, self.rank, len(part))), f"wrong elements from rank {peer}"

    def post(self, peer: int, omit_empty: bool = False) -> None:
        if len(self.out[peer]) or not omit_empty:
            self.communicator.send(self.out[peer], peer)
        if len(self.into[peer]) or not omit_empty:
            self.communicator.recv(self.into[peer], peer)

    def call(self) -> None:
        counts = [[len(part) for part in parts] for parts in (self.out, self.into)]
        self.communicator.all_to_all_v(np.concatenate(self.out), counts[0], self.received, counts[1])

    def sends_on_gpu(self) -> None:
        self.one_group_on_gpu(omit_empty=True)

    def one_group_on_gpu(self, omit_empty: bool = False) -> None:
        out, into = ([device.from_numpy(part) for part in parts] for parts in (self.out, self.into))
        with group():
            for peer in self.peers:
                for call, part in ((self.communicator.send, out[peer]), (self.communicator.recv, into[peer])):
                    if len(part) or not omit_empty:
                        call(part, peer)
        for part, received in zip(self.into, into, strict=True):
            part[:] = received.numpy()

    def call_on_gpu(self) -> None:
        counts = [[len(part) for part in parts] for parts in (self.out, self.into)]
        send, recv = device.from_numpy(np.concatenate(self.out)), device.from_numpy(self.received)
        self.communicator.all_to_all_v(send, counts[0], recv, counts[1])
        self.received[:] = recv.numpy()

    def one_group(self, omit_empty: bool = False) -> None:
        with group():
            for peer in self.peers:
                self.post(peer, omit_empty)

    def without_empty_messages(self) -> None:
        self.one_group(omit_empty=True)

    def late_rank(self) -> None:
        """Rank 1 comes after the others have stopped holding their sends."""
        if self.rank == 1:
            time.sleep(0.25)
        self.one_group()

    def several_groups_against_one(self) -> None:
        """Rank 0 serves one peer at a time, and sends only after it has received from all."""
        if self.rank != 0:
            return self.one_group()
        for peer in self.peers[1:]:
            self.communicator.recv(self.into[peer], peer)
        for peer in self.peers:
            with group():
                self.post(peer) if peer == 0 else self.communicator.send(self.out[peer], peer)
        return None

    def shifted_by_one_message(self) -> None:
        """All groups are full, but rank 0's send to the last rank meets a receive after that rank's group."""
        last, early = self.peers[-1], np.array([77], np.int32)
        if self.rank == 0:
            self.communicator.send(early, last)
        if self.rank != last:
            return self.one_group()
        late, self.into[0] = self.into[0], np.zeros(1, np.int32)
        self.one_group()
        assert self.into[0][0] == early[0]
        self.communicator.recv(late, 0)
        self.into[0] = late
        return None


def bytes_by_nic() -> tuple[Counter[int], Counter[int]]:
    """What this process has sent so far: over each of its host's NICs, and to each NIC of other hosts."""
    ends: tuple[Counter[int], Counter[int]] = Counter(), Counter()
    for row in _core.FlowPage(_core.flow_page_fd()).read():
        ends[0][row["nic"]] += row["bytes"]
        ends[1][row["peer_nic"]] += row["bytes"]
    return ends


def exchange(world: Communicator, how: str, matrix: Matrix) -> dict[str, Any]:
    before = bytes_by_nic()
    buffers = Exchange(world, matrix)
    getattr(buffers, how)()
    buffers.check()
    if how.endswith("on_gpu"):
        world.barrier()  # the proxy may send after the kernel has ended
    sent, received = (list((after - earlier).items()) for after, earlier in zip(bytes_by_nic(), before, strict=True))
    return {"sent": sent, "received": received}


def install(world: Communicator, position: int, schedule: str) -> dict[str, Any]:
    """Makes requests until the log is installed up to `position`, and selects `schedule`."""
    while (world.context_state() or {})["installed"] < position or world.explain("AllToAllV", 0).chosen != schedule:
        world.barrier()
    return {}


def mismatch(world: Communicator, matrix: Matrix, expected: Matrix, how: str) -> dict[str, Any]:
    """The last rank goes by `expected`. Uses a new communicator, which fails."""
    communicator = world.split(0)
    assert communicator is not None
    try:
        getattr(Exchange(communicator, expected if world.rank == world.ranks - 1 else matrix), how)()
        communicator.barrier()
    except TheseusError as error:
        return {"error": str(error)}
    finally:
        world.barrier()
        communicator.abort()
    return {"error": ""}


def serve(rank: int, ranks: int) -> None:
    commands: dict[str, Callable[..., dict[str, Any]]] = {each.__name__: each for each in (exchange, install, mismatch)}
    with join(rank, ranks) as world:
        nics = _core.FlowPage(_core.flow_page_fd()).head()["nics"]
        say("nics", nics=[nic["id"] for nic in sorted(nics, key=lambda nic: nic["place"])])
        while (command := hear())["do"] != "end":
            say("done", **commands[command.pop("do")](world, **command))


if __name__ == "__main__":
    main(globals())
