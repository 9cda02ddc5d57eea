"""An ordinary DDP script for trying the recipes: on NCCL where there are GPUs, and otherwise on gloo."""

import argparse
import os
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=100)
options = parser.parse_args()

on_gpus = torch.cuda.is_available()
device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if on_gpus else "cpu")
if on_gpus:
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if on_gpus else "gloo")
model = DistributedDataParallel(torch.nn.Linear(1024, 1024).to(device))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
for step in range(options.steps):
    started = time.monotonic()
    inputs = torch.randn(32, 1024, device=device)
    optimizer.zero_grad()
    loss = (model(inputs) - inputs).square().mean()
    loss.backward()
    optimizer.step()
    if dist.get_rank() == 0:
        print(f"iter {step}: loss {loss.item():.4f}, time {(time.monotonic() - started) * 1e3:.2f}ms", flush=True)
if dist.get_rank() == 0:
    print(f"trained on {dist.get_world_size()} ranks", flush=True)
dist.destroy_process_group()
