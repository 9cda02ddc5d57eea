"""Cases that run on every rank: real training on the backend, equal to the same on gloo step by step."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from gloo_control import gloo_group
from torch import nn
from torch.nn.parallel import DistributedDataParallel


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Linear(8, 16)
        self.norm = nn.BatchNorm1d(16)
        self.layers = nn.Sequential(nn.Linear(16, 32), nn.GELU(), nn.Linear(32, 16))
        self.head = nn.Linear(16, 4)

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        hidden = self.norm(self.embed(batch))
        return self.head(hidden + self.layers(hidden))  # type: ignore[no-any-return]


def batches(steps: int) -> list[tuple[torch.Tensor, torch.Tensor]]:
    generator = torch.Generator().manual_seed(100 + dist.get_rank())
    return [
        (torch.randn(6, 8, generator=generator), torch.randint(0, 4, (6,), generator=generator)) for _ in range(steps)
    ]


def train(model: Any, steps: int, clip: bool = True) -> list[float]:
    # Not Adam: it blows the rounding noise of a gradient that is zero (a bias before the norm) up to a full step.
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    losses = []
    for inputs, labels in batches(steps):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        if clip:
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
    return losses


def case_ddp_equals_gloo() -> None:
    gloo = gloo_group()
    results = []
    for group in (None, gloo):
        torch.manual_seed(0)
        # Small buckets, so that several are under way at once.
        model = DistributedDataParallel(Model(), process_group=group, bucket_cap_mb=0.001)
        losses = train(model, 5)
        results.append((losses, [parameter.detach().clone() for parameter in model.parameters()]))
    (losses, parameters), (gloo_losses, gloo_parameters) = results
    torch.testing.assert_close(torch.tensor(losses), torch.tensor(gloo_losses), rtol=1e-5, atol=1e-6)
    for one, other in zip(parameters, gloo_parameters, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-6)
    # All ranks hold the same bits.
    for parameter in parameters:
        copies = [torch.empty_like(parameter) for _ in range(dist.get_world_size())]
        dist.all_gather(copies, parameter)
        assert all(torch.equal(copy, parameter) for copy in copies)


def shared_mappings() -> list[range]:
    """Where the buffers lie that the ranks of this host share."""
    lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if "theseus-buffer" in line]
    return [range(*(int(end, 16) for end in line.split()[0].split("-"))) for line in lines]


@mock.patch.dict(os.environ, DDP_DISABLE_COMM_MEM="0")
def case_buffers_of_ddp_and_fsdp2_are_shared() -> None:
    """On request, with the compiled adapter; and FSDP2, which asks at each step, gets the same ones again."""
    from torch.distributed.fsdp import fully_shard

    if os.environ.get("THESEUS_TORCH_ADAPTER") == "python":
        return
    model = DistributedDataParallel(nn.Linear(512, 512, bias=False), gradient_as_bucket_view=True)
    for _ in range(3):
        model.zero_grad(set_to_none=False)
        model(torch.full((1, 512), float(dist.get_rank()))).sum().backward()
    gradient = model.module.weight.grad
    assert gradient.unique().tolist() == [(dist.get_world_size() - 1) / 2]
    assert any(gradient.data_ptr() in mapping for mapping in shared_mappings())

    before = len(shared_mappings())
    sharded = fully_shard(nn.Linear(768, 512, bias=False))
    sharded.set_allocate_memory_from_process_group_for_comm(True)
    counts = []
    for _ in range(8):
        sharded.zero_grad()
        sharded(torch.full((1, 768), float(dist.get_rank()))).sum().backward()
        counts.append(len(shared_mappings()))
    assert sharded.weight.grad.to_local().unique().tolist() == [(dist.get_world_size() - 1) / 2]
    assert counts[-1] == counts[-3] > before


def case_ddp_options() -> None:
    for options in (
        {"find_unused_parameters": True},
        {"static_graph": True},
        {"gradient_as_bucket_view": True},
        {"broadcast_buffers": False},
    ):
        torch.manual_seed(0)
        losses = train(DistributedDataParallel(Model(), **options), 2)
        assert all(loss == loss for loss in losses)


def case_ddp_no_sync_and_join() -> None:
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(8, 4))
    data = batches(2)
    with model.no_sync():
        nn.functional.cross_entropy(model(data[0][0]), data[0][1]).backward()
    nn.functional.cross_entropy(model(data[1][0]), data[1][1]).backward()
    copies = [torch.empty_like(model.module.weight.grad) for _ in range(dist.get_world_size())]
    dist.all_gather(copies, model.module.weight.grad)
    assert all(torch.equal(copy, copies[0]) for copy in copies)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    # Ranks with fewer batches keep the others company.
    with model.join():
        for inputs, labels in batches(1 + dist.get_rank()):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()


def case_ddp_comm_hooks() -> None:
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    for hook in (default_hooks.allreduce_hook, default_hooks.fp16_compress_hook):
        torch.manual_seed(0)
        model = DistributedDataParallel(Model())
        model.register_comm_hook(None, hook)
        train(model, 2)


def case_fsdp2_equals_one_process() -> None:
    # Their addresses in every release.
    from torch.distributed._composable.fsdp import fully_shard
    from torch.distributed._tensor import DTensor

    def build() -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 16), nn.GELU(), nn.Linear(16, 4))

    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    sharded = build()
    for layer in sharded:
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh)
    fully_shard(sharded, mesh=mesh)
    plain = DistributedDataParallel(build())
    losses, expected = train(sharded, 4, clip=False), train(plain, 4, clip=False)
    torch.testing.assert_close(torch.tensor(losses), torch.tensor(expected), rtol=1e-4, atol=1e-6)
    for parameter, other in zip(sharded.parameters(), plain.parameters(), strict=True):
        assert isinstance(parameter, DTensor)
        torch.testing.assert_close(parameter.full_tensor(), other.detach(), rtol=1e-3, atol=1e-5)


def case_fsdp2_equals_itself_and_is_tagged_when_watched() -> None:
    from unittest import mock

    from torch.distributed._composable.fsdp import fully_shard

    import hermod.torch

    def build() -> nn.Module:
        torch.manual_seed(0)
        return fully_shard(nn.Linear(8, 4), mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))

    expected, model, kinds = train(build(), 2, clip=False), build(), []
    name = "all_gather_single" if hasattr(dist, "all_gather_single") else "all_gather_into_tensor"
    original = getattr(dist, name)

    def gather(*args: Any, **kwargs: Any) -> Any:
        kinds.append(str(hermod.current()))
        return original(*args, **kwargs)

    # Releases without hooks for FSDP2's calls get their whole group bound.
    with mock.patch.dict(hermod.torch.watch.__globals__, set_type=lambda _, kind: kinds.append(f"type={kind!r}")):
        watch = hermod.torch.watch(model)
    with mock.patch.object(dist, name, gather):
        assert train(model, 2, clip=False) == expected
    watch.remove()
    assert any("type='param'" in each for each in kinds), kinds


def case_fsdp2_state_dict() -> None:
    from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    torch.manual_seed(0)
    model = nn.Linear(7, 5)
    expected = {name: value.clone() for name, value in model.state_dict().items()}
    fully_shard(model, mesh=mesh)
    state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    if dist.get_rank() == 0:
        for name, value in expected.items():
            assert torch.equal(state[name], value)


def case_device_mesh_2d() -> None:
    from torch.distributed.tensor import Shard, distribute_tensor

    size = dist.get_world_size()
    mesh = dist.init_device_mesh("cpu", (1, size), mesh_dim_names=("a", "b"))
    whole = torch.arange(float(size * 6)).reshape(size * 2, 3)
    spread = distribute_tensor(whole, mesh["b"], [Shard(0)])
    assert torch.equal(spread.full_tensor(), whole)
    assert torch.equal((spread * 2).full_tensor(), whole * 2)
