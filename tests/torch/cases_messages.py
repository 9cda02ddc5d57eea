"""Cases that run on every rank: messages find the receive of their source and tag, as with gloo."""

import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

# Elements of float32: in a cache line, in several slots, and beyond the largest eager message.
COUNTS = (2, 100_000, 600_000)


def message(tag, count):
    return torch.arange(count, dtype=torch.float32) + 1000 * tag


def case_receives_get_the_message_of_their_tag():
    tags = list(enumerate(COUNTS * 2))
    if dist.get_rank() == 1:
        for work in [dist.isend(message(*each), 0, tag=each[0]) for each in tags]:
            work.wait()
    elif dist.get_rank() == 0:
        for tag, count in reversed(tags):
            got = torch.zeros(count)
            dist.recv(got, 1, tag=tag)
            assert torch.equal(got, message(tag, count))


def case_messages_of_one_tag_keep_their_order_whatever_their_size():
    counts = [*COUNTS, *reversed(COUNTS)]
    if dist.get_rank() == 1:
        works = [dist.isend(message(number, count), 0, tag=7) for number, count in enumerate(counts)]
        dist.send(torch.ones(1), 0, tag=8)
        for work in works:
            work.wait()
    elif dist.get_rank() == 0:
        dist.recv(torch.zeros(1), 1, tag=8)
        for number, count in enumerate(counts):
            got = torch.zeros(count)
            dist.recv(got, 1, tag=7)
            assert torch.equal(got, message(number, count))


def case_any_source_names_the_sender():
    rank, size = dist.get_rank(), dist.get_world_size()
    for count in COUNTS:
        if rank == 0:
            tensors = [torch.zeros(count) for _ in range(1, size)]
            works = [dist.irecv(tensor, tag=3) for tensor in tensors]
            for work, tensor in zip(works, tensors, strict=True):
                work.wait()
                assert torch.equal(tensor, message(work._source_rank(), count))
            assert sorted(work._source_rank() for work in works) == list(range(1, size))
        else:
            dist.send(message(rank, count), 0, tag=3)
        dist.barrier()


def case_small_sends_need_no_receive_to_return():
    rank, size = dist.get_rank(), dist.get_world_size()
    dist.send(message(rank, 10), (rank + 1) % size)
    got = torch.zeros(10)
    dist.recv(got, (rank - 1) % size)
    assert torch.equal(got, message((rank - 1) % size, 10))


def case_a_shorter_message_fills_the_front():
    if dist.get_rank() == 1:
        dist.send(message(1, 3), 0)
    elif dist.get_rank() == 0:
        got = torch.full((5, 2), -1.0)[:, 0]
        dist.recv(got, 1)
        assert got.tolist() == [1000, 1001, 1002, -1, -1]


def case_a_message_that_does_not_fit_fails_its_receive_alone():
    if dist.get_rank() == 1:
        dist.send(message(0, 4), 0)
        dist.send(message(0, 4), 0)
        with pytest.raises(RuntimeError, match="rank 0 is too short"):
            dist.send(message(0, COUNTS[-1]), 0)
        dist.send(message(5, 4), 0)
    elif dist.get_rank() == 0:
        with pytest.raises(RuntimeError, match=r"rank 1 sends 16 bytes .* holds 12 bytes"):
            dist.recv(torch.zeros(3), 1)
        with pytest.raises(RuntimeError, match=r"torch.float32, but .* torch.int32"):
            dist.recv(torch.zeros(4, dtype=torch.int32), 1)
        with pytest.raises(RuntimeError, match="mismatched calls"):
            dist.recv(torch.zeros(3), 1)
        got = torch.zeros(16, dtype=torch.uint8)
        dist.recv(got, 1)
        assert torch.equal(got.view(torch.float32), message(5, 4))


def case_a_sender_far_ahead_is_held_back_and_then_goes_on():
    """While rank 0 waits for another tag it takes at most the window of 64 MiB."""
    block = torch.ones(1 << 18)
    if dist.get_rank() == 1:
        works = [dist.isend(block, 0, tag=1) for _ in range(80)]
        works[40].wait()
        dist.barrier()
        assert not works[-1].is_completed()
        dist.send(torch.ones(1), 0, tag=2)
        for work in works:
            work.wait()
    elif dist.get_rank() == 0:
        last = dist.irecv(torch.zeros(1), 1, tag=2)
        dist.barrier()
        last.wait()
        for _ in range(80):
            got = torch.zeros_like(block)
            dist.recv(got, 1, tag=1)
            assert torch.equal(got, block)
    else:
        dist.barrier()


def case_coalesced_messages_end_together():
    rank, size = dist.get_rank(), dist.get_world_size()
    got = torch.zeros(COUNTS[-1])
    with dist._coalescing_manager(device=torch.device("cpu")):
        dist.isend(message(rank, COUNTS[-1]), (rank + 1) % size)
        dist.irecv(got, (rank - 1) % size)
    assert torch.equal(got, message((rank - 1) % size, COUNTS[-1]))


def case_a_batch_of_messages_holds_up_no_collective():
    got = torch.zeros(1)
    if dist.get_rank() == 0:
        with dist._coalescing_manager(device=torch.device("cpu"), async_ops=True) as batch:
            dist.irecv(got, 1)
    dist.barrier()
    if dist.get_rank() == 1:
        dist.send(torch.ones(1), 0)
    elif dist.get_rank() == 0:
        batch.wait()
        assert got.item() == 1


def case_a_work_tells_how_far_it_is():
    if dist.get_rank() == 0:
        good, bad = dist.irecv(torch.zeros(1), 1), dist.irecv(torch.zeros(1), 1)
        assert (good.is_success(), good.exception()) == (False, None)
    dist.barrier()
    if dist.get_rank() == 1:
        dist.send(torch.ones(1), 0)
        dist.send(torch.ones(2), 0)
    elif dist.get_rank() == 0:
        with pytest.raises(RuntimeError):
            bad.synchronize()
        assert (good.is_success(), good.exception(), bad.is_success()) == (True, None, False)
        assert "mismatched calls" in str(bad.exception())


def case_rank_0_may_be_late_for_a_monitored_barrier():
    if dist.get_rank() == 0:
        time.sleep(1.1)
    dist.monitored_barrier(timeout=timedelta(seconds=0.5 if dist.get_rank() else 60))


def case_a_negative_tag_is_refused():
    with pytest.raises(ValueError, match="tag -1"):
        dist.isend(torch.ones(1), dist.get_rank(), tag=-1)
