"""A training script whose last rank goes wrong once the file `now` exists: torchrun ... failing.py HOW."""

import os
import signal
import sys
import time
from datetime import timedelta
from itertools import count

import torch
import torch.distributed as dist

if __name__ == "__main__":
    torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group("nccl", device_id=device, timeout=timedelta(seconds=30))
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16).to(device))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    how = sys.argv[1] if dist.get_rank() == dist.get_world_size() - 1 else ""
    for step in count(1):
        time.sleep(0.2)
        model(torch.ones(16, device=device)).sum().backward()
        optimizer.step()
        dist.all_reduce(now := torch.tensor([float(os.path.exists("now"))]).to(device))
        print(f"step {step}\n", end="", flush=True)
        if now.item():
            break
    if how == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "raises":
        raise ValueError("a bad batch")
    if how == "hangs":
        time.sleep(3600)
    dist.all_reduce(last := torch.ones(8 if how == "differs" else 1 << 16, device=device))
    last.sum().item()
    dist.barrier()
    dist.destroy_process_group()
