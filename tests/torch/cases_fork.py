"""Cases that run on every rank: children of fork(), and DDP's buckets, which behave as ordinary memory."""

from __future__ import annotations

import multiprocessing
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

FORK = multiprocessing.get_context("fork")


def in_child(body: Callable[[], None], meanwhile: Callable[[], None] = lambda: None) -> None:
    """Fork, run `meanwhile` in the parent, and then `body` in the child."""
    go = FORK.Event()
    child = FORK.Process(target=lambda: (go.wait(), body()))
    child.start()
    meanwhile()
    go.set()
    child.join()
    assert child.exitcode == 0


def check_sum(value: int) -> None:
    for count in (1, 100_000):
        dist.all_reduce(tensor := torch.full((count,), value), async_op=True).wait()
        assert tensor.unique().tolist() == [value * dist.get_world_size()]


def step(model: DistributedDataParallel, value: float) -> None:
    model.zero_grad(set_to_none=False)
    model(torch.full((1, 512), value)).sum().backward()


def is_shared(tensor: torch.Tensor) -> bool:
    lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if "theseus-buffer" in line]
    return any(tensor.data_ptr() in range(*(int(end, 16) for end in line.split()[0].split("-"))) for line in lines)


def trained(*, shared: bool) -> DistributedDataParallel:
    """A model whose gradient is 1, and a view of its bucket. That is shared only on request."""
    with mock.patch.dict(os.environ, {"DDP_DISABLE_COMM_MEM": "0"} if shared else {}):
        model = DistributedDataParallel(torch.nn.Linear(512, 512, bias=False), gradient_as_bucket_view=True)
        for _ in range(3):
            step(model, 1.0)
    assert is_shared(model.module.weight.grad) == (shared and os.environ["THESEUS_TORCH_ADAPTER"] == "compiled")
    return model


def case_a_child_has_its_own_gradients() -> None:
    for shared in (False, True):
        model = trained(shared=shared)

        def child(model: DistributedDataParallel = model) -> None:
            assert model.module.weight.grad.unique().tolist() == [1]
            model.zero_grad(set_to_none=False)

        in_child(child, meanwhile=lambda model=model: step(model, 2.0))
        assert model.module.weight.grad.unique().tolist() == [2]


def case_a_bucket_can_be_freed_and_restored() -> None:
    for shared in (False, True):
        model = trained(shared=shared)
        storage = model.module.weight.grad.untyped_storage()
        size = storage.nbytes()
        storage.resize_(0)
        storage.resize_(size)
        step(model, 2.0)
        assert model.module.weight.grad.unique().tolist() == [2]


def case_a_child_is_refused_its_parents_group() -> None:
    finished = dist.all_reduce(torch.ones(1), async_op=True)
    finished.wait()
    pending = dist.irecv(torch.ones(1), 1) if dist.get_rank() == 0 else None

    def child() -> None:
        finished.wait()
        for call in (dist.barrier, lambda: check_sum(1), *([pending.wait] if pending else [])):
            with pytest.raises(RuntimeError, match="from which this one was forked"):
                call()

    in_child(child)
    dist.barrier()
    if pending:
        pending.wait()
    elif dist.get_rank() == 1:
        dist.send(torch.ones(1), 0)


def case_workers_of_a_data_loader_do_no_harm() -> None:
    loader = torch.utils.data.DataLoader(range(4), num_workers=1, multiprocessing_context=FORK)
    for _ in range(2):
        for value in loader:
            check_sum(int(value))


def case_children_make_groups_of_their_own() -> None:
    """The first beside its parent's group; the second after its parent's has been destroyed."""
    rank, ranks = dist.get_rank(), dist.get_world_size()
    with tempfile.TemporaryDirectory() as own:
        dist.broadcast_object_list(folder := [own], 0)

        def run_group(name: str) -> None:
            dist.init_process_group("theseus", init_method=f"file://{folder[0]}/{name}", rank=rank, world_size=ranks)
            check_sum(len(name))
            dist.destroy_process_group()

        def child() -> None:
            dist.destroy_process_group()
            run_group("child")
            in_child(lambda: run_group("grandchild"))

        in_child(child, meanwhile=lambda: check_sum(2))
        check_sum(3)
