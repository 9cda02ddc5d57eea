"""Cases that run on every rank with THESEUS_DETERMINISTIC, where each rank is a host: sums are in order of rank."""

from __future__ import annotations

from functools import reduce

import torch
import torch.distributed as dist


def case_every_reduction_adds_in_order_of_rank() -> None:
    rank, ranks = dist.get_rank(), dist.get_world_size()
    for dtype in (torch.float32, torch.bfloat16):
        for count in (30, 60_000):
            seeds = [torch.Generator().manual_seed(each) for each in range(ranks)]
            inputs = [torch.randn(ranks * count, generator=seed).to(dtype) for seed in seeds]
            own, total = inputs[rank], reduce(torch.add, inputs)
            assert not torch.equal(total, reduce(torch.add, reversed(inputs)))

            data = own.clone()
            dist.all_reduce(data)
            assert torch.equal(data, total)
            for root in range(ranks):
                data = own.clone()
                dist.reduce(data, root)
                assert rank != root or torch.equal(data, total)
            part = torch.empty(count, dtype=dtype)
            dist.reduce_scatter(part, list(own.chunk(ranks)))
            assert torch.equal(part, total.chunk(ranks)[rank])
            dist.reduce_scatter(part, list(own.chunk(ranks)), dist.ReduceOp.AVG)
            factor = torch.tensor(1 / ranks, dtype=dtype)
            assert torch.equal(part, reduce(torch.add, [each * factor for each in inputs]).chunk(ranks)[rank])
