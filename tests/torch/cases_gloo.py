"""Cases that run on every rank of a job that asks for gloo under THESEUS_REPLACE_GLOO=1, and never imports Theseus."""

import contextlib
import io
import itertools
import os
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed import ProcessGroupGloo

CPU, LIMIT = torch.device("cpu"), timedelta(seconds=60)
COMPILED = os.environ["THESEUS_TORCH_ADAPTER"] == "compiled"
# What a group from gloo's constructor runs on.
DIRECT = "theseus" if COMPILED else "gloo"
_numbers = itertools.count()
_kept = []  # destroying a group of gloo can deadlock: see gloo_control.py


def place():
    """The first arguments of a new group's constructor."""
    store = dist.PrefixStore(f"direct {next(_numbers)}", dist.distributed_c10d._get_default_store())
    return store, dist.get_rank(), dist.get_world_size()


def summed(group):
    if group.name() == "gloo":
        _kept.append(group)
    tensor = torch.ones(3)
    group.allreduce([tensor]).wait()
    dist.barrier()  # gloo fails a rank that is still connecting when its peer closes the group
    return tensor.tolist() == [dist.get_world_size()] * 3


@contextlib.contextmanager
def said(text):
    """Rank 0 prints `text` once in the block, and no other rank does."""
    from theseus_py.torch import notices

    with mock.patch.object(notices, "_said", set()), contextlib.redirect_stderr(io.StringIO()) as errors:
        yield
    assert errors.getvalue().count(text) == (dist.get_rank() == 0), errors.getvalue()


# Early releases fix a group's type when it is made.
ASSEMBLED = DIRECT if hasattr(dist.ProcessGroup, "_set_default_backend") else "gloo"


def empty_group(store, rank, size):
    if hasattr(dist.ProcessGroup, "_set_default_backend"):
        group = dist.ProcessGroup(store, rank, size)
        group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
        return group
    return dist.ProcessGroup(store, rank, size, dist.ProcessGroup.Options(backend="gloo"))


def case_groups_keep_the_name_and_run_on_theseus():
    for group in (dist.group.WORLD, dist.new_group(), dist.new_group(backend="cpu:gloo")):
        assert "gloo" in dist.get_backend(group)
        assert group._get_backend(CPU).name() == "theseus"
        dist.monitored_barrier(group)
        dist.distributed_c10d._set_pg_timeout(LIMIT, group)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1), process_group=group)
        model(torch.full((2,), 2.0 * dist.get_rank())).backward()
        assert model.module.weight.grad.tolist() == [[dist.get_world_size() - 1] * 2]


def case_a_replaced_backend_has_the_public_members_of_gloo():
    backend = dist.new_group()._get_backend(CPU)
    assert type(backend.create_device(interface="lo")) is type(ProcessGroupGloo.create_device(interface="lo"))
    if COMPILED:
        assert isinstance(backend, ProcessGroupGloo)
        assert {name for name in dir(ProcessGroupGloo) if name[0] != "_"} <= set(dir(type(backend)))
        assert not isinstance(dist.new_group(backend="theseus")._get_backend(CPU), ProcessGroupGloo)


def case_the_constructor_is_replaced_in_all_its_forms():
    options = ProcessGroupGloo._Options()
    options._timeout = timedelta(seconds=50)
    options._devices = [ProcessGroupGloo.create_device(interface="lo")]
    store, rank, size = place()
    with said("GLOO_SOCKET_IFNAME selects" if COMPILED else "with ProcessGroupGloo stay on gloo"):
        groups = [
            ProcessGroupGloo(*place()),
            ProcessGroupGloo(*place(), LIMIT),
            torch._C._distributed_c10d.ProcessGroupGloo(store=store, rank=rank, size=size, timeout=LIMIT),
            dist.ProcessGroupGloo(*place(), options),
        ]
    assert [group.name() for group in groups] == [DIRECT] * 4
    assert all(isinstance(group, ProcessGroupGloo) and summed(group) for group in groups)
    assert groups[-1].options._timeout == timedelta(seconds=50)
    gathered = [None] * size
    dist.all_gather_object(gathered, rank, groups[0])
    assert gathered == list(range(size))
    with pytest.raises(TypeError):
        ProcessGroupGloo("no store", rank, size)


def case_a_group_that_a_framework_assembles_trains():
    group, backend = empty_group(*place()), ProcessGroupGloo(*place(), timeout=LIMIT)
    backend._set_sequence_number_for_group()
    group._register_backend(CPU, dist.ProcessGroup.BackendType.GLOO, backend)
    del backend
    assert (group.name(), group._get_backend(CPU).name()) == ("gloo", ASSEMBLED)
    assert summed(group)
    dist.barrier(group)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1), process_group=group)
    model(torch.full((2,), 2.0 * dist.get_rank())).backward()
    assert model.module.weight.grad.tolist() == [[dist.get_world_size() - 1] * 2]


def assemble_for_both_devices():
    group, backend = empty_group(*place()), ProcessGroupGloo(*place(), LIMIT)
    for device in (CPU, torch.device("cuda"))[: 1 + torch.cuda.is_available()]:
        group._register_backend(device, dist.ProcessGroup.BackendType.GLOO, backend)
    return group


def case_gpu_tensors_of_an_assembled_group_stay_on_gloo():
    with said(" on gloo"), mock.patch("torch.cuda.is_available", return_value=True):
        group = assemble_for_both_devices()
    assert [group._get_backend(torch.device(each)).name() for each in ("cpu", "cuda")] == [ASSEMBLED, "gloo"]
    assert summed(group)


def case_only_some_ranks_see_a_gpu():
    with mock.patch("torch.cuda.is_available", return_value=dist.get_rank() == 1):
        assert summed(assemble_for_both_devices())
        if COMPILED:
            with said("only some ranks of a gloo group see a GPU"):
                assert summed(dist.new_group(backend="gloo"))


def case_a_default_device_does_not_matter():
    with torch.device("meta"):
        group = dist.new_group(backend="gloo")
    assert summed(group)


def case_another_plugin_keeps_its_device():
    def create(store, rank, size, timeout):
        return type("Plugin", (ProcessGroupGloo,), {})(store, rank, size, timeout)

    dist.Backend.register_backend("plugin", create, devices=["cuda"])
    with said("groups that also use plugin stay on gloo"):
        group = dist.new_group(backend="cpu:gloo,cuda:plugin")
    assert group._get_backend(CPU).name() == "gloo"
    assert summed(group)
    with pytest.raises(ValueError, match="cannot hold theseus and plugin in one group"):
        dist.new_group(backend="cpu:theseus,cuda:plugin")


def case_what_stays_on_gloo_is_said_once():
    class Own(ProcessGroupGloo):
        pass

    with said("Own, a subclass of ProcessGroupGloo, stay on gloo"):
        assert all(group.name() == "gloo" and summed(group) for group in (Own(*place()), Own(*place())))
    with said("stay on gloo"), mock.patch("torch.cuda.is_available", return_value=True):
        groups = [dist.new_group(backend="gloo") for _ in range(2)]
    assert [groups[1]._get_backend(torch.device(each)).name() for each in ("cpu", "cuda")] == [DIRECT, "gloo"]
    assert summed(groups[1])


def case_a_refused_call_raises_what_gloo_raises():
    size, one = dist.get_world_size(), torch.zeros(1)
    options = dist.BroadcastOptions()
    options.rootRank = size
    for call in (
        lambda: dist.group.WORLD.broadcast([one], options),
        lambda: dist.group.WORLD.allreduce([one, torch.zeros(2)]),
        lambda: dist.all_gather([one] * (size + 1), one),
        lambda: dist.all_gather_into_tensor(torch.zeros(size + 1), one),
        lambda: dist.all_to_all_single(torch.zeros(size + 1), torch.zeros(size + 1)),
        lambda: dist.all_reduce(one, dist.ReduceOp.BAND),
        lambda: dist.all_reduce(torch.eye(2).to_sparse(), dist.ReduceOp.MAX),
    ):
        with pytest.raises(RuntimeError) as caught:
            call()
        assert isinstance(caught.value, ValueError)  # what programs that name Theseus catch
    assert summed(dist.group.WORLD)


def case_gather_into_one_tensor():
    rank, size = dist.get_rank(), dist.get_world_size()
    for shape in ((size, 2), (2 * size,)):
        output, own = torch.zeros(shape), torch.tensor([2.0 * rank, 2 * rank + 1])
        if hasattr(dist, "gather_single"):
            dist.gather_single(own, output if rank == 1 else None, dst=1)
        else:
            dist.gather(own, list(output.view(size, 2)) if rank == 1 else None, dst=1)
        assert output.flatten().tolist() == (list(range(2 * size)) if rank == 1 else [0] * 2 * size)


def case_all_gather_takes_several_inputs():
    group, rank, size = dist.group.WORLD, dist.get_rank(), dist.get_world_size()
    outputs = [[torch.zeros(1) for _ in range(3 * size)] for _ in range(3)]
    result = group.allgather(outputs, [torch.tensor([3.0 * rank + i]) for i in range(3)]).get_future().wait()
    assert [[each.item() for each in part] for part in outputs] == [list(range(3 * size))] * 3
    # A future of Python's cannot hand nested lists to torch's C++ code, so that adapter's is flat.
    flat = itertools.chain(*result) if COMPILED else result
    assert [each.item() for each in flat] == list(range(3 * size)) * 3
