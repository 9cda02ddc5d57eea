"""A stack of residual blocks under each of PyTorch's own kinds of parallelism."""

from __future__ import annotations

import os
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed._functional_collectives import all_to_all_single_autograd
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.functional import gelu, mse_loss

from benchmarks.rigs.programs.run import Run, seeded


class _Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(width, 2 * width, bias=False), nn.Linear(2 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return torch.add(x, self.down(gelu(self.up(x))))


def _blocks(run: Run) -> nn.Sequential:
    return nn.Sequential(*(_Block(run.width) for _ in range(run.layers))).to(run.device)


def _batch(run: Run, step: int, replica: int) -> Tensor:
    return torch.randn(run.tokens, run.width, generator=seeded(step, replica)).to(run.device, non_blocking=True)


def _backward(output: Tensor, x: Tensor) -> Tensor:
    """The models learn the sine."""
    loss = mse_loss(output.float(), x.sin())
    torch.autograd.backward(loss)
    return loss.detach()


def _train(run: Run, model: nn.Module, replica: int) -> None:
    run.train(model, lambda step: _backward(model(x := _batch(run, step, replica)), x))


def _sharded(model: nn.Sequential, mesh: DeviceMesh, **options: Any) -> nn.Module:
    for module in (*model, model):
        fully_shard(module, mesh=mesh, **options)
    return model


def _mesh_2d(run: Run) -> DeviceMesh:
    inside = int(os.environ["LOCAL_WORLD_SIZE"])
    shape = dist.get_world_size() // inside, inside
    return init_device_mesh(run.device.type, shape, mesh_dim_names=("across", "inside"))


def ddp(run: Run) -> None:
    """DistributedDataParallel."""
    _train(run, nn.parallel.DistributedDataParallel(_blocks(run)), dist.get_rank())


def fsdp(run: Run, **options: Any) -> None:
    """FSDP2 over all ranks."""
    mesh = init_device_mesh(run.device.type, (dist.get_world_size(),))
    _train(run, _sharded(_blocks(run), mesh, **options), dist.get_rank())


def fsdp_bf16(run: Run) -> None:
    """The same, computing and communicating in bfloat16."""
    fsdp(run, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16))


def fsdp_mixed(run: Run) -> None:
    """The same, but adding the gradients in float32."""
    fsdp(run, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.float32))


def hsdp(run: Run) -> None:
    """Shards inside the hosts, and replicas across them."""
    _train(run, _sharded(_blocks(run), _mesh_2d(run)), dist.get_rank())


def tp_fsdp(run: Run) -> None:
    """Tensor parallelism inside the hosts, and FSDP2 across them."""
    mesh, model = _mesh_2d(run), _blocks(run)
    for block in model:
        parallelize_module(block, mesh["inside"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    _train(run, _sharded(model, mesh["across"]), mesh.get_local_rank("across"))


def pipeline(run: Run) -> None:
    """1F1B, with a stage and a micro-batch for each rank."""
    model, rank, ranks = _blocks(run), dist.get_rank(), dist.get_world_size()
    schedule = Schedule1F1B(PipelineStage(model, rank, ranks, run.device), ranks, loss_fn=mse_loss)

    def backward(step: int) -> Tensor:
        losses: list[Tensor] = []
        if rank == 0:
            schedule.step(_batch(run, step, 0))
        elif rank == ranks - 1:
            schedule.step(target=_batch(run, step, 0).sin(), losses=losses)
        else:
            schedule.step()
        return sum(losses, torch.zeros((), device=run.device))

    run.train(model, backward)


def moe(run: Run) -> None:
    """An expert for each rank, and uneven all-to-alls whose counts change with the batch."""
    torch.manual_seed(dist.get_rank())
    expert, ranks, world = _blocks(run), dist.get_world_size(), dist.group.WORLD
    assert world is not None

    def backward(step: int) -> Tensor:
        x = _batch(run, step, dist.get_rank())
        chosen = x[:, :ranks].argmax(1)
        x, counts = x[chosen.argsort(stable=True)], torch.bincount(chosen, minlength=ranks)
        dist.all_to_all_single(coming := torch.empty_like(counts), counts)
        sent, received = counts.tolist(), coming.tolist()
        output = expert(all_to_all_single_autograd(x, received, sent, world))
        return _backward(all_to_all_single_autograd(output, sent, received, world), x)

    run.train(expert, backward)


def _with_pauses(run: Run, model: nn.Module, evaluated: nn.Module | None) -> None:
    def backward(step: int) -> Tensor:
        if step % 15 == 0 and evaluated is not None:
            with torch.no_grad():
                for batch in range(12):
                    evaluated(_batch(run, batch, 0)).sum().item()
        if step % 40 == 0:
            if dist.get_rank() == 0:
                time.sleep(8)  # for a checkpoint on a slow disk
            dist.barrier()
        x = _batch(run, step, dist.get_rank())
        return _backward(model(x), x)

    run.train(model, backward)


def ddp_with_pauses(run: Run) -> None:
    """Rank 0 evaluates alone, and writes checkpoints."""
    model = _blocks(run)
    _with_pauses(run, nn.parallel.DistributedDataParallel(model), model if dist.get_rank() == 0 else None)


def fsdp_with_pauses(run: Run) -> None:
    """All ranks evaluate, and rank 0 writes checkpoints."""
    model = _sharded(_blocks(run), init_device_mesh(run.device.type, (dist.get_world_size(),)))
    _with_pauses(run, model, model)


def graph(run: Run) -> None:
    """Data parallelism whose forward pass, backward pass and AllReduces are one CUDA graph."""
    model, x, loss = _blocks(run), _batch(run, 0, 0), torch.zeros((), device=run.device)

    def gradients() -> None:
        loss.copy_(_backward(model(x), x))
        for parameter in model.parameters():
            assert parameter.grad is not None
            dist.all_reduce(parameter.grad.div_(dist.get_world_size()))

    replay = gradients
    if run.device.type == "cuda":
        for _ in range(3):
            gradients()
            model.zero_grad()
        with torch.cuda.graph(captured := torch.cuda.CUDAGraph()):
            gradients()
        replay = captured.replay

    def backward(step: int) -> Tensor:
        x.copy_(_batch(run, step, dist.get_rank()))
        replay()
        return loss

    run.train(model, backward, keeps_gradients=True)
