"""One rank of moe_skew.py: `skew_rank.py measured|published`; it runs uneven all-to-alls when told.

With `published`, the job selects its schedule as in the Theseus paper: by a policy over the skew that rank 0 publishes.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

if not __package__:
    # In place of this file's own folder, whose names would hide others.
    sys.path[0] = str(Path(__file__).resolve().parents[2])

from benchmarks.healing.nic_control import obey
from theseus_py import Communicator, context, group

_SWITCH_SKEW = 1.4
_SWITCH_SECONDS = 60.0


def _message(sender: int, receiver: int, count: int) -> np.ndarray:
    return np.arange(count, dtype=np.int32) * 31 + sender * 1009 + receiver


class SkewRank:
    """A communicator of all ranks."""

    def __init__(self, published: bool) -> None:
        self._communicator = Communicator.from_env()
        self._published = published
        if published and self._communicator.rank == 0:
            context.new_attr("skew", initial=1)
            context.new_sched("even", "AllToAllV", algorithm="direct", usable=f"skew < {_SWITCH_SKEW}")
            context.new_sched("skewed", "AllToAllV", algorithm="relay", usable=f"skew >= {_SWITCH_SKEW}")
            context.sync()

    def obey(self, command: dict[str, Any]) -> dict[str, Any]:
        """Runs one exchange, and answers with when it began and ended, and the number of wrong elements."""
        communicator, counts = self._communicator, np.array(command["counts"])
        rank, peers = communicator.rank, range(communicator.ranks)
        if self._published:
            self._publish(command["skew"])
        sent, received = counts[rank].tolist(), counts[:, rank].tolist()
        send = np.concatenate([_message(rank, peer, sent[peer]) for peer in peers])
        recv = np.full(sum(received), -1, np.int32)
        outs, ins = np.split(send, np.cumsum(sent)[:-1]), np.split(recv, np.cumsum(received)[:-1])
        communicator.barrier()
        begin = time.monotonic()
        if command["grouped"]:
            with group():
                for peer in peers:
                    communicator.send(outs[peer], peer)
                    communicator.recv(ins[peer], peer)
        else:
            communicator.all_to_all_v(send, sent, recv, received)
        end = time.monotonic()
        communicator.barrier()  # checking takes the cores that slower ranks still need
        wrong = sum(int((ins[peer] != _message(peer, rank, received[peer])).sum()) for peer in peers)
        return {"begin": begin, "end": end, "wrong": wrong}

    def _publish(self, skew: float) -> None:
        """Waits for the switch, as a job does that predicts its skew an iteration ahead."""
        if self._communicator.rank == 0:
            context.set_exo("skew", skew).wait()
        wanted, deadline = "even" if skew < _SWITCH_SKEW else "skewed", time.monotonic() + _SWITCH_SECONDS
        while self._communicator.explain("AllToAllV", 0).chosen != wanted:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the schedule '{wanted}' was not selected within {_SWITCH_SECONDS:.0f} s")
            self._communicator.barrier()
            time.sleep(0.005)


if __name__ == "__main__":
    obey(SkewRank(sys.argv[1] == "published").obey)
