"""An ordinary PyTorch program for GPUs, started by torchrun. The fake machine cannot run PyTorch's own kernels."""

import os

import torch
import torch.distributed as dist

rank = int(os.environ["LOCAL_RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl", device_id=torch.device("cuda", rank))
data = torch.full((1000,), rank + 1.0).cuda()
dist.all_reduce(data)
dist.all_reduce(data, async_op=True).wait()
assert data.cpu().eq(6).all()
own, copy = (torch.full((3,), float(rank)).cuda() for _ in range(2))
dist.broadcast(copy, 1, group=dist.new_group([0, 1]))
assert copy.cpu().eq(1).all()
received = torch.empty(3, device="cuda")
for work in dist.batch_isend_irecv([dist.P2POp(dist.isend, own, 1 - rank), dist.P2POp(dist.irecv, received, 1 - rank)]):
    work.wait()
assert received.cpu().eq(1 - rank).all()
dist.destroy_process_group()
