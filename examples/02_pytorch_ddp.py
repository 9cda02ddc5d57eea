"""Train with DistributedDataParallel. The backend's name is the only change to an ordinary script."""

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("theseus")
linear = torch.nn.Linear(8, 1)
model = DistributedDataParallel(linear)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(dist.get_rank()))
for _ in range(50):
    optimizer.zero_grad()
    loss = (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
print(f"rank {dist.get_rank()} of {dist.get_world_size()}: loss {loss.item():.6f}")

# The ranks trained on different data, and their weights are still identical.
weights = [torch.empty(1, 8) for _ in range(dist.get_world_size())]
dist.all_gather(weights, linear.weight.detach())
assert all(torch.equal(each, linear.weight) for each in weights)
assert loss.item() < 0.01
dist.destroy_process_group()
