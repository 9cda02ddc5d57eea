"""The ranks of test_relays.py: two on each of two hosts."""

import os
import sys
import time
from ctypes import byref, c_size_t

import numpy as np
from abi.binding import pointer, size

from real_nccl.cases import FLOAT32

COUNT = (64 << 10) + 12  # of a large message: enough for relays to gain


def blocks_of(rank, count):
    return ((np.arange(count) % 61 + 1) * (rank + 1)).astype(np.float32)


def uneven_all_to_all(rank, comm, turn, groups=1):
    """As PyTorch makes it. Nearly all that crosses the network is for the second rank of the other host."""

    def count(sender, receiver):
        is_hot = receiver % 2 == 1 and sender // 2 != receiver // 2
        return COUNT + turn + sender if is_hot else (sender + 2 * receiver + turn) % 4 * 2731

    def message(sender, receiver):
        return blocks_of(4 * sender + receiver, count(sender, receiver))

    peers = range(rank.ranks)
    sent = [rank.on_gpu(message(rank.number, peer)) for peer in peers]
    expected = [message(peer, rank.number) for peer in peers]
    result = rank.on_gpu(np.zeros(sum(map(len, expected)), np.float32))
    received = np.split(result, np.cumsum([len(each) for each in expected[:-1]]))
    for group in np.array_split(peers, groups):
        rank.check(rank.nccl.ncclGroupStart())
        for peer in map(int, group):
            for call, data in ((rank.nccl.ncclSend, sent[peer]), (rank.nccl.ncclRecv, received[peer])):
                rank.check(call(pointer(data), size(len(data)), FLOAT32, peer, comm, rank.stream))
        rank.check(rank.nccl.ncclGroupEnd(), comm)
    return result, np.concatenate(expected)


def all_to_all_with_a_straggler(rank):
    """Returns the kernels of each call. The last rank is late for one, and makes two groups of another."""
    comm = rank.join()

    def call(rank, comm, turn):
        time.sleep(1 if rank.number == 3 and turn == 3 else 0)
        return uneven_all_to_all(rank, comm, 0, groups=2 if rank.number == 3 and turn == 4 else 1)

    launches = [launches_of(rank, comm, call, turn) for turn in range(12)]
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return launches


def launches_of(rank, comm, call, turn):
    """Makes and checks one call. Returns the number of NCCL's kernels on rank 0."""
    before = rank.cuda.fake_nccl_launches()
    result, expected = call(rank, comm, turn)
    rank.check(0, comm)
    rank.synchronize()
    assert (result == expected).all(), f"{call.__name__}, turn {turn}"
    return int(rank.meet(b"%d" % (rank.cuda.fake_nccl_launches() - before)))


def relayed_calls(rank, blocking, ending="ncclCommDestroy"):
    """Repeats the call until it has run twice as a pipeline."""
    comm, seen = rank.join(blocking=blocking), []
    while sum(each >= 4 for each in seen) < 2:
        seen.append(launches_of(rank, comm, uneven_all_to_all, len(seen)))
        assert len(seen) < 100 and seen[-1] <= 20, seen
        time.sleep(0.3 if len(seen) > 7 else 0)  # ranks vote about once a second
    rank.check(getattr(rank.nccl, ending)(comm))


def calls_and_output(rank, full=None):
    """Returns the most kernels that a call has launched, and what Theseus has said.

    The GPU of rank `full` has no room for the relays' memory.
    """
    said = rank.folder / f"said{rank.number}"
    sys.stderr = sys.stdout
    os.dup2(os.open(said, os.O_WRONLY | os.O_CREAT), 2)
    comm = rank.join()
    if rank.number == full:
        rank.driver("cuMemGetInfo_v2", byref(free := c_size_t()), byref(c_size_t()))
        rank.made_by("cuMemAlloc_v2", size(free.value - int(os.environ["THESEUS_NCCL_CHUNK_BYTES"]) + 1))
    launches = [launches_of(rank, comm, uneven_all_to_all, turn) for turn in range(12)]
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return max(launches), said.read_text()
