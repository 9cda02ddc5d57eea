"""An ordinary program with pipeline, expert and data parallelism that knows nothing of Theseus or Hermod.

usage: torchrun ... -m benchmarks.rigs.programs.endless_experts DEVICE FOLDER PLAN

PLAN is a JSON object with the fields of benchmarks/hermod/moe_plan.py. The program uses a DeviceMesh, PyTorch's 1F1B
schedule and DDP. Sleeps stand for the time that a GPU would compute.
"""

from __future__ import annotations

import itertools
import json
import sys
import time
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.nn.functional import gelu, mse_loss

from benchmarks.rigs.programs.endless import end_step

_WIDTH = 4096  # few, wide tokens need little arithmetic for their bytes
_TOKEN_BYTES = 4 * _WIDTH


def _compute(on: Tensor, seconds: float) -> Tensor:
    if on.is_cuda:
        torch.cuda.current_stream().synchronize()
    time.sleep(seconds)
    return on.view_as(on)


def _exchange(rows: Tensor, group: Any) -> Tensor:
    dist.all_to_all_single(received := torch.empty_like(rows), rows.contiguous(), group=group)
    return received


class _Compute(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, rows: Tensor, seconds: float) -> Tensor:
        context.seconds = seconds
        return _compute(rows, seconds)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Any:
        return _compute(gradient, 2 * context.seconds), None


class _Exchange(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, rows: Tensor, group: Any) -> Tensor:
        context.group = group
        return _exchange(rows, group)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Any:
        return _exchange(gradient, context.group), None


class _Network(nn.Module):
    """Two matrices in one parameter of this size, so that it is one bucket of DDP."""

    def __init__(self, size: int, seconds: float) -> None:
        super().__init__()
        self.matrices = nn.Parameter(torch.randn(2, size // (2 * _TOKEN_BYTES), _WIDTH) / _WIDTH**0.5)
        self._seconds = seconds

    def forward(self, tokens: Tensor) -> Tensor:
        up, down = self.matrices
        computed: Tensor = _Compute.apply(gelu(tokens @ up.T) @ down, self._seconds)
        return computed


class _Layer(nn.Module):
    """Each token passes a network of its own rank, and then visits all experts, as often as the plan's bytes need."""

    def __init__(self, plan: SimpleNamespace, group: Any) -> None:
        super().__init__()
        self.own = _Network(plan.dense_gradients, plan.seconds / 2)
        self.expert = _Network(plan.expert_gradients, plan.seconds / 2)
        self._copies, self._group = plan.expert_ranks * plan.all_to_all // plan.activations, group

    def forward(self, tokens: Tensor) -> Tensor:
        exchange: Any = _Exchange.apply
        arrived = exchange((tokens + self.own(tokens)).repeat(self._copies, 1), self._group)
        answers: Tensor = exchange(self.expert(arrived), self._group)
        return tokens + answers.view(self._copies, -1, _WIDTH).mean(0)


def main() -> None:
    """Entry point."""
    device, folder, plan = torch.device(sys.argv[1]), sys.argv[2], SimpleNamespace(**json.loads(sys.argv[3]))
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    shape = plan.stages, plan.replicas, plan.expert_ranks
    mesh = init_device_mesh(device.type, shape, mesh_dim_names=("pp", "dp", "ep"))
    stage = mesh.get_local_rank("pp")
    torch.manual_seed(stage * plan.expert_ranks + mesh.get_local_rank("ep"))
    layers = nn.Sequential(*(_Layer(plan, mesh.get_group("ep")) for _ in range(plan.layers))).to(device)
    model = nn.parallel.DistributedDataParallel(
        layers,
        process_group=mesh.get_group("dp"),
        bucket_cap_mb=min(plan.dense_gradients, plan.expert_gradients) / 2**20,
    )
    schedule = Schedule1F1B(
        PipelineStage(model, stage, plan.stages, device, group=mesh.get_group("pp")), plan.micro_batches, mse_loss
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    data = torch.Generator().manual_seed(1000 + dist.get_rank() % (plan.replicas * plan.expert_ranks))
    for step in itertools.count(1):
        batch = torch.randn(plan.micro_batches * plan.activations // _TOKEN_BYTES, _WIDTH, generator=data).to(device)
        losses: list[Tensor] = []
        # The stage reduces in its last backward pass anyway. Without this, its shape inference breaks DDP's reducer.
        with model.no_sync():
            if stage == plan.stages - 1:
                schedule.step(target=batch.sin(), losses=losses)
            else:
                schedule.step(*([batch] if stage == 0 else []))
        optimizer.step()
        optimizer.zero_grad()
        end_step(folder, step, sum(each.item() for each in losses))


if __name__ == "__main__":
    main()
