"""Cases that run on every rank: torch's tools and wrappers work on the compiled backend as they do on gloo."""

import pickle
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from gloo_control import gloo_group
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import hermod


def destroy(group):
    dist.barrier()  # gloo fails a rank that is still connecting when its peer closes the group
    dist.destroy_process_group(group)


def on_both(job):
    """The results of job(group) on Theseus and on gloo."""
    return job(dist.group.WORLD), job(gloo_group())


def train(model, batch, steps=4):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(steps):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    return [parameter.detach() for parameter in model.parameters()]


def linear(group):
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(32, 32), process_group=group)
    torch.manual_seed(dist.get_rank())
    return model, torch.randn(4, 32)


def case_power_sgd():
    from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

    def job(group):
        model, batch = linear(group)
        model.register_comm_hook(PowerSGDState(group, 1, start_powerSGD_iter=2), powerSGD_hook)
        return train(model, batch)

    torch.testing.assert_close(*on_both(job))


def case_compiled_ddp():
    def job(group):
        model, batch = linear(group)
        return train(torch.compile(model, backend="aot_eager"), batch)

    torch.testing.assert_close(*on_both(job))


def case_sparse_gradients():
    def job(group):
        torch.manual_seed(0)
        model = DistributedDataParallel(nn.Embedding(10, 4, sparse=True), process_group=group)
        return train(model, torch.tensor([dist.get_rank(), 5, 5]))

    torch.testing.assert_close(*on_both(job))


def case_chained_sparse_sums():
    tensor = torch.eye(2).to_sparse()
    for work in [dist.all_reduce(tensor, async_op=True) for _ in range(8)]:
        work.wait()
    assert tensor.to_dense().equal(torch.eye(2) * dist.get_world_size() ** 8), tensor


def case_sparse_tensors_that_differ_are_refused():
    with pytest.raises(RuntimeError, match="differs from this rank's"):
        dist.all_reduce(torch.eye(2 + dist.get_rank()).to_sparse())
    with pytest.raises(ValueError, match="SUM only"):
        dist.all_reduce(torch.eye(2).to_sparse(), dist.ReduceOp.MAX)
    with torch.inference_mode():
        tensor = torch.eye(2).to_sparse()
        dist.all_reduce(tensor, async_op=True).wait()
    assert torch.equal(tensor.to_dense(), 2 * torch.eye(2))


def case_a_tensor_subclass():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    torch.manual_seed(0)
    model, batch = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)), torch.ones(2, 8)
    with torch.no_grad():
        expected = 2 * model(batch)
        parallelize_module(model, init_device_mesh("cpu", (2,)), {"0": ColwiseParallel(), "1": RowwiseParallel()})
        output = model(batch)
    assert type(output) is not torch.Tensor
    dist.all_reduce(output)
    torch.testing.assert_close(output + 0, expected)


def case_futures_hold_what_gloo_gives():
    def job(group):
        lists = [[torch.zeros(1), torch.zeros(2)] for _ in range(2)]
        mine = [torch.full((count,), 1.0 + dist.get_rank()) for count in (1, 2)]
        return [
            dist.all_gather_coalesced(lists, mine, group, async_op=True).wait(),
            dist.all_gather([torch.zeros(1), torch.zeros(1)], mine[0], group, async_op=True).get_future().wait(),
            dist.barrier(group, async_op=True).get_future().wait(),
        ]

    torch.testing.assert_close(*on_both(job))


def case_a_future_tells_whether_the_call_succeeded():
    assert dist.all_reduce(torch.ones(1), async_op=True).get_future_result().wait() == 0
    if dist.get_rank() == 0:
        assert dist.irecv(torch.zeros(1), 1).get_future_result().wait() != 0
    else:
        dist.send(torch.ones(2), 0)


def case_mixed_backends_keep_both():
    group = dist.new_group(backend="cpu:theseus,cuda:gloo")
    assert [group._get_backend(torch.device(each)).name() for each in ("cpu", "cuda")] == ["theseus", "gloo"]
    tensor = torch.ones(1)
    dist.all_reduce(tensor, group=group)
    assert tensor.item() == 2
    destroy(group)


def case_gloo_groups_stay_gloo():
    group = dist.new_group(backend="cpu:gloo")
    assert group.name() == "gloo"
    with pytest.raises(TypeError, match="neither"):
        hermod.bind(group, "dp")
    hermod.bind(dist.group.WORLD, None)
    destroy(group)


def case_the_profiler_and_the_counter_see_calls():
    from torch.distributed.tensor.debug import CommDebugMode

    with torch.profiler.profile(record_shapes=True) as profile, CommDebugMode() as counter:
        dist.all_reduce(torch.ones(4, 3))
        dist.broadcast(torch.ones(5), 0, async_op=True).wait()
    shapes = {event.name: event.input_shapes for event in profile.events() if event.name.startswith("theseus:")}
    assert shapes == {"theseus:all_reduce": [[4, 3]], "theseus:broadcast": [[5]]}
    assert counter.get_total_counts() == 2


def recorded(group):
    dump = pickle.loads(torch._C._distributed_c10d._dump_fr_trace())
    return dump, [entry for entry in dump["entries"] if entry["process_group"][0] == group.group_name]


def case_the_flight_recorder_shows_who_is_missing():
    from torch.distributed.flight_recorder.components.types import Op

    group, store = dist.new_group(), dist.group.WORLD.get_group_store()
    dist.all_gather_single(torch.zeros(6), torch.ones(3), group=group)
    if dist.get_rank() == 1:
        store.wait(["looked"], timedelta(seconds=60))
    work = dist.all_reduce(torch.ones(2, dtype=torch.int64), group=group, async_op=True)
    if dist.get_rank() == 0:
        dump, entries = recorded(group)
        store.set("looked", "yes")
        fields = ("profiling_name", "collective_seq_id", "input_sizes", "output_sizes", "retired")
        assert [tuple(entry[field] for field in fields) for entry in entries] == [
            ("theseus:_all_gather_base", 1, [[3]], [[6]], True),
            ("theseus:all_reduce", 2, [[2]], [[2]], False),
        ]
        assert dump["pg_config"][group.group_name]["ranks"] == "[0, 1]"
        assert any(frame["filename"] == __file__ for frame in entries[0]["frames"])
        for entry in entries:
            entry["profiling_name"] = entry["profiling_name"].replace("theseus:", "gloo:")
        assert [Op(entry, {"group": {0, 1}}, "group").type for entry in entries] == ["_all_gather_base", "all_reduce"]
    work.wait()
    assert recorded(group)[1][-1]["retired"]
    destroy(group)
