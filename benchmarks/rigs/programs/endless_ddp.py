"""An ordinary DDP program that knows nothing of Theseus or LEVELLER, and trains until it is killed.

usage: torchrun ... -m benchmarks.rigs.programs.endless_ddp DEVICE FOLDER BYTES COMPUTE SLOW_STEPS SAVE_EVERY SAVE_TIME

Its gradients have BYTES. A sleep fills each forward pass up to COMPUTE seconds, and stands for the time that a GPU
would take. The first SLOW_STEPS steps compute for longer, as on a busy host. A checkpoint is another sleep.
"""

from __future__ import annotations

import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.rigs.programs.endless import end_step

_WIDTH, _BATCH, _SLOWDOWN = 256, 2, 2.5


def main() -> None:
    """Entry point."""
    device, folder, size, compute, slow_steps, save_every, save_seconds = sys.argv[1:]
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    torch.manual_seed(1)
    model = DistributedDataParallel(nn.Linear(_WIDTH, int(size) // (4 * _WIDTH), bias=False).to(device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    torch.manual_seed(dist.get_rank())
    step, began = 0, time.monotonic()
    while True:
        step += 1
        loss = model(torch.randn(_BATCH, _WIDTH).to(device)).square().mean()
        time.sleep(max(0.0, began + float(compute) * (_SLOWDOWN if step <= int(slow_steps) else 1) - time.monotonic()))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        logged = loss.item()  # waits for the GPU, as a program that logs its loss does
        saving = float(save_seconds) if step % int(save_every) == 0 else 0.0
        time.sleep(saving)
        end_step(folder, step, logged, saving)
        began = time.monotonic()


if __name__ == "__main__":
    main()
