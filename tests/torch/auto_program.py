"""Trains under `theseus run [--hermod]`, for test_hermod_auto.py. The arguments name cases here, or the rig's."""

import contextlib
import gc
import os
import sys
import weakref
from pathlib import Path
from unittest.mock import patch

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


@contextlib.contextmanager
def expecting_bindings(bindings, *shapes):
    """The groups that get a role, and the micro-batches, layers and stages that are configured."""
    if not IS_ON:
        yield
        return
    from hermod import _core
    from hermod.torch.auto import roles

    with (
        patch.object(roles, "set_type", wraps=roles.set_type) as bound,
        patch.object(_core, "configure", wraps=_core.configure) as configured,
    ):
        yield
    assert [each.args for each in bound.call_args_list] == bindings
    assert tuple(each.args[:3] for each in configured.call_args_list) == shapes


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
    with expecting_bindings([(mesh.get_group("ep"), "ep")], (4, 2, 1)):
        train(run, layouts._blocks(run))


def world_mesh(run):
    mesh = init_device_mesh("cpu", (dist.get_world_size(),), mesh_dim_names=("dp",))
    with expecting_bindings([]):
        train(run, layouts._blocks(run))
    del mesh


def second_optimizer(run):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    model, head = layouts._sharded(layouts._blocks(run), mesh["dp"]), nn.Linear(1, 1)
    optimizer = torch.optim.SGD(head.parameters())

    def backward(step):
        if step > 1:
            optimizer.step()
        x = layouts._batch(run, step, dist.get_rank())
        return layouts._backward(model(x), x)

    with expecting_bindings([(mesh.get_group("dp"), "param")] * 2, (1, 2, 1)):
        run.train(model, backward)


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
