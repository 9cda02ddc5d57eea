"""Trains under `theseus run [--hermod]`, for test_hermod_auto.py. The arguments name cases here, or the rig's."""

import gc
import os
import sys
import weakref
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from benchmarks.rigs.programs import layouts
from benchmarks.rigs.programs.run import Run

IS_ON = "HERMOD_AUTO" in os.environ


def train(run, model, call=None):
    def backward(step):
        batches = layouts._batch(run, step, dist.get_rank()).chunk(4)
        return sum(layouts._backward((call or model)(x), x) for x in batches)

    run.train(model, backward)


def last_tag(run, model, call):
    from cases_tags import recorded

    train(run, model)
    with recorded() as seen:
        model(layouts._batch(run, 0, 0)).sum().backward()
    return str(dict(seen)[call])


def sharded(run):
    return layouts._sharded(layouts._blocks(run), init_device_mesh("cpu", (dist.get_world_size(),)))


def buckets(run):
    model = DistributedDataParallel(layouts._blocks(run))
    assert ("type='dp', layer=0" in last_tag(run, model, "ALL_REDUCE")) == IS_ON
    gone = weakref.ref(model.module[0])
    del model
    gc.collect()
    assert gone() is None


def experts(run):
    mesh = init_device_mesh("cpu", (1, dist.get_world_size()), mesh_dim_names=("dp", "ep"))
    train(run, layouts._blocks(run))
    del mesh


def manual_tag(run):
    import hermod

    with hermod.coflow(type="ep"):
        assert "type='ep'" in last_tag(run, sharded(run), "REDUCE_SCATTER")


def manual_watch(run):
    import hermod.torch

    hermod.torch.watch(model := sharded(run), first_layer=7)
    assert "type='dp', layer=7" in last_tag(run, model, "REDUCE_SCATTER")


def late_watch(run):
    import hermod.torch

    train(run, model := DistributedDataParallel(layouts._blocks(run)))
    hermod.torch.watch(model, first_layer=7)
    assert "layer=7" in last_tag(run, model, "ALL_REDUCE")


def manual_bind(run):
    import hermod

    hermod.bind(group := dist.new_group(), "pp")
    hermod.configure(layers=9, order="micro_batch")
    model = DistributedDataParallel(layouts._blocks(run), process_group=group)
    assert "type=" not in last_tag(run, model, "ALL_REDUCE")


def compiled_inside(run):
    with torch._dynamo.config.patch(error_on_recompile=True):
        train(run, DistributedDataParallel(torch.compile(layouts._blocks(run), backend="eager", fullgraph=True)))


def compiled_outside(run):
    train(run, torch.compile(DistributedDataParallel(layouts._blocks(run)), backend="eager"))


def compiled_function(run):
    model = DistributedDataParallel(layouts._blocks(run))
    train(run, model, torch.compile(lambda x: model(x) * 2, backend="eager"))


def compiled_layers(run):
    model = sharded(run)
    for layer in model:
        layer.compile(backend="eager")
    train(run, model)


def unsearchable(run):
    class Odd(nn.Module):
        def children(self):
            raise NotImplementedError("no children")

    odd = Odd() if dist.get_rank() == 0 else None
    layouts.ddp(run)
    del odd


def main(rank, ranks, folder, names):
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=ranks)
    for name in names:
        torch.manual_seed(0)
        (globals().get(name) or getattr(layouts, name))(Run(name, torch.device("cpu"), Path(folder), steps=3, width=8))
        assert IS_ON or name != names[0] or "hermod" not in sys.modules
        torch._dynamo.reset()
        gc.collect()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    import torch._dynamo

    # The ranks share these imports, which cost more than the training.
    gc.freeze()
    count = int(sys.argv[1])
    torch.multiprocessing.start_processes(main, (count, sys.argv[2], sys.argv[3:]), count, start_method="fork")
