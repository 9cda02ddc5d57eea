"""An ordinary DDP program that knows nothing of Theseus or LEVELLER, and trains until it is killed.

usage: torchrun ... training_job.py DEVICE BYTES COMPUTE SLOW_STEPS SAVE_EVERY SAVE_SECONDS FOLDER

Its gradients have BYTES. A sleep fills each forward pass up to COMPUTE seconds, and stands for the time that a GPU
would take. The first SLOW_STEPS steps compute for longer, as on a busy host. A checkpoint is another sleep. Rank 0
writes to FOLDER/ends when each step ended and how long its checkpoint took. No step begins while FOLDER/hold exists.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

_WIDTH, _BATCH, _SLOWDOWN = 256, 2, 2.5


def main() -> None:
    """Entry point."""
    device, size, compute, slow_steps, save_every, save_seconds, folder = sys.argv[1:]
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
        loss.item()  # waits for the GPU, as a program that logs its loss does
        saving = float(save_seconds) if step % int(save_every) == 0 else 0.0
        time.sleep(saving)
        if dist.get_rank() == 0:
            with open(Path(folder, "ends"), "a") as ends:
                ends.write(f"{time.monotonic():.6f} {saving}\n")
        while Path(folder, "hold").exists():
            time.sleep(0.02)
        began = time.monotonic()


if __name__ == "__main__":
    main()
