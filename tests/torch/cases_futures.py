"""Cases that run on every rank: when asynchronous calls end, what their callbacks may do, and what they keep alive."""

import pytest
import torch
import torch.distributed as dist
from torch.multiprocessing.reductions import StorageWeakRef


def start_gathering_ranks():
    """Into tensors that are not contiguous, so that the results have to be copied there."""
    matrix = torch.full((2, dist.get_world_size()), -1)
    return matrix, dist.all_gather(list(matrix.unbind(1)), torch.full((2,), dist.get_rank()), async_op=True)


def future_sum(value):
    return dist.all_reduce(torch.tensor([value]), async_op=True).get_future()


def case_a_barrier_ends_the_calls_before_it():
    size, seen = dist.get_world_size(), []
    matrix, _ = start_gathering_ranks()
    future_sum(1).then(lambda done: seen.append(done.value()[0].item()))
    dist.barrier()
    assert matrix.tolist() == [list(range(size))] * 2
    assert seen == [size]


def case_results_arrive_under_inference_mode():
    with torch.inference_mode():
        matrix, work = start_gathering_ranks()
        work.get_future().wait()
    assert matrix.tolist() == [list(range(dist.get_world_size()))] * 2


def case_callbacks_may_wait_for_further_collectives():
    for value in range(20):
        again = future_sum(value).then(lambda done: future_sum(done.value()[0].item()).wait()[0].item())
        assert again.wait() == value * dist.get_world_size() ** 2


def case_a_callback_may_wait_for_a_later_future():
    first, second = future_sum(1), future_sum(10)
    assert first.then(lambda done: done.value()[0] + second.wait()[0]).wait().item() == 11 * dist.get_world_size()


def case_tensors_are_released_when_their_call_has_been_waited_for():
    tensor = torch.ones(4)
    storage = StorageWeakRef(tensor.untyped_storage())
    dist.all_reduce(tensor, async_op=True).wait()
    del tensor
    assert storage.expired()


def case_a_call_keeps_the_storage_that_its_tensor_gives_up():
    group, store = dist.new_group(), dist.distributed_c10d._get_default_store()
    tensor, key = torch.ones(1 << 20), f"replaced in {dist.get_pg_count()}"
    storage = StorageWeakRef(tensor.untyped_storage())
    if dist.get_rank() > 0:
        store.wait([key])
    work = dist.all_reduce(tensor, group=group, async_op=True)
    if dist.get_rank() == 0:
        tensor.set_(torch.zeros(2))
        kept = not storage.expired()
        store.set(key, "")
        assert kept
    work.wait()


def case_a_tensor_beyond_its_storage_is_refused():
    for remaining in (0, 16):
        whole = torch.ones(8)
        view = whole[2:]
        whole.untyped_storage().resize_(remaining)
        with pytest.raises(ValueError, match=f"needs 32 bytes, but its storage was freed or shrunk to {remaining}"):
            dist.all_reduce(view)
