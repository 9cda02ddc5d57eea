"""Cases that run on every rank: which tags requests carry when hermod.torch watches, and that nothing else changes."""

from __future__ import annotations

import copy
import io
import pickle
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

import hermod
import hermod.torch

LAYERS, WIDTH = 3, 8
STEPS, MICRO_BATCHES = 2, 4

CALLS = {
    "c10d::allreduce_": "ALL_REDUCE",
    "c10d::_allgather_base_": "ALL_GATHER",
    "c10d::_reduce_scatter_base_": "REDUCE_SCATTER",
    "c10d::alltoall_base_": "ALL_TO_ALL",
    "c10d::send": "SEND",
}

Seen = list[tuple[str, hermod.Coflow]]


class Model(nn.Module):
    def __init__(self, block: Callable[[], nn.Module] = lambda: nn.Linear(WIDTH, WIDTH)) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.embed = nn.Linear(4, WIDTH)
        self.layers = nn.ModuleList(block() for _ in range(LAYERS))
        self.head = nn.Linear(WIDTH, 1)

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        hidden = self.embed(batch)
        for layer in self.layers:
            hidden = torch.tanh(layer(hidden))
        return self.head(hidden)  # type: ignore[no-any-return]


class Recorder(TorchDispatchMode):
    """Notes what the backend is asked for, and the tag of the thread that asks."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: Seen = []

    def __torch_dispatch__(self, function: Any, types: Any, arguments: Any = (), keywords: Any = None) -> Any:
        if function.name() in CALLS:
            self.seen.append((CALLS[function.name()], hermod.current()))
        return function(*arguments, **(keywords or {}))


@contextmanager
def recorded() -> Iterator[Seen]:
    with Recorder() as recorder:
        yield recorder.seen


def tags(seen: Seen, what: str) -> list[str]:
    """Without the iteration, which counts over all cases of a process."""
    return [str(tag).split(", ", 1)[1].rstrip(")") for name, tag in seen if name == what]


def train(model: nn.Module) -> list[torch.Tensor]:
    """A few steps of two micro-batches each; returns the weights."""
    data = torch.Generator().manual_seed(dist.get_rank())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for _ in range(STEPS):
        for _ in range(2):
            model(torch.randn(6, 4, generator=data)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return [parameter.detach().clone() for parameter in model.parameters()]


def check_equal(one: list[Any], other: list[Any]) -> None:
    for a, b in zip(one, other, strict=True):
        pair = [each.to_local() if hasattr(each, "to_local") else each for each in (a, b)]
        assert torch.equal(*pair)


def case_ddp() -> None:
    plain = train(DistributedDataParallel(Model(), bucket_cap_mb=1e-4))
    model = DistributedDataParallel(Model(), bucket_cap_mb=1e-4)
    hermod.torch.watch(model)
    with recorded() as seen:
        check_equal(train(model), plain)
    # DDP makes buckets in the order in which gradients came, after the first pass; each goes with its lowest layer.
    last = tags(seen, "ALL_REDUCE")[-LAYERS - 1 :]
    assert last == [f"micro_batch=1, type='dp', layer={layer}, backward=True" for layer in (2, 1, 0, 0)], last


def case_ddp_tags_reach_the_backend() -> None:
    """Seen from a communication hook, since the Python adapter stands outside the dispatcher."""
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

    seen: Seen = []

    def hook(state, bucket):
        seen.append(("ALL_REDUCE", hermod.current()))
        return allreduce_hook(state, bucket)

    model = DistributedDataParallel(Model(), bucket_cap_mb=1e-4)
    hermod.torch.watch(model)
    hermod.bind(dist.group.WORLD, None)
    model.register_comm_hook(None, hook)
    check_equal(train(model), train(DistributedDataParallel(Model(), bucket_cap_mb=1e-4)))
    last = tags(seen, "ALL_REDUCE")[-LAYERS - 1 :]
    assert last == [f"micro_batch=1, type='dp', layer={layer}, backward=True" for layer in (2, 1, 0, 0)], last


def case_ddp_keeps_its_communication_hook() -> None:
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    results = []
    for watched in (False, True):
        model = DistributedDataParallel(Model())
        if watched:
            hermod.torch.watch(model)
        model.register_comm_hook(None, fp16_compress_hook)
        with recorded() as seen:
            results.append(train(model))
    check_equal(*results)
    assert tags(seen, "ALL_REDUCE")[-1] == "micro_batch=1, type='dp', layer=0, backward=True"


def case_a_watched_model_compiles() -> None:
    plain = train(DistributedDataParallel(Model()))
    inside = DistributedDataParallel(torch.compile(Model(), backend="aot_eager", fullgraph=True))
    outside = torch.compile(DistributedDataParallel(Model()), backend="eager")
    before = Model()
    hermod.torch.watch(before)
    for model in (inside, outside):
        hermod.torch.watch(model)
    with torch._dynamo.config.patch(error_on_recompile=True):
        check_equal(train(inside), plain)
    assert "micro_batch=1" in str(hermod.current())
    check_equal(train(outside), plain)
    check_equal(train(DistributedDataParallel(torch.compile(before, backend="eager", fullgraph=True))), plain)


def case_a_watched_model_is_copied_saved_scripted_and_exported() -> None:
    torch.manual_seed(0)
    model, batch = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1)), torch.randn(2, 4, requires_grad=True)
    hermod.torch.watch(model)
    expected = model(batch)
    place = hermod.current()
    saved = io.BytesIO()
    torch.save(model, saved)
    assert b"hermod" not in pickle.dumps(model)
    saved.seek(0)
    scripted = [torch.jit.script(model)] if hasattr(torch.jit, "script") else []  # the newest releases have none
    for other in (copy.deepcopy(model), torch.load(saved, weights_only=False), *scripted):
        assert torch.equal(other(batch), expected)
        assert hermod.current() == place
    assert torch.equal(torch.export.export(model, (batch,)).module()(batch), expected)
    assert torch.allclose(torch.func.vmap(model)(batch), expected)


def doubled(module, inputs: tuple[torch.Tensor], output: torch.Tensor) -> torch.Tensor:
    return output * 2


def case_a_model_with_earlier_hooks_is_copied_saved_and_scripted() -> None:
    model, batch = nn.Sequential(nn.Linear(4, 4)), torch.randn(2, 4)
    handle = model.register_forward_hook(doubled)
    hermod.torch.watch(model)
    expected = model(batch)
    assert b"hermod" not in pickle.dumps(model)
    scripted = [torch.jit.script(model)] if hasattr(torch.jit, "script") else []
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model)), compiled, *scripted):
        assert torch.equal(other(batch), expected)
    handle.remove()
    assert torch.equal(model(batch) * 2, expected)


def case_an_output_is_saved_without_a_warning() -> None:
    hermod.torch.watch(model := Model())
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "backward hook")
        torch.save(model(torch.ones(4)), io.BytesIO())


def case_fsdp2_keeps_its_options_and_its_group_unbound() -> None:
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(Model())
    with patch.dict(hermod.torch.watch.__globals__, set_type=lambda _, role: bound.append(role)):
        bound: list[str] = []
        hermod.torch.watch(model)
    if hasattr(model, "set_custom_all_gather"):
        assert not bound
        model.set_allocate_memory_from_process_group_for_comm(False)
    train(model)


def case_fsdp2() -> None:
    from torch.distributed.fsdp import fully_shard

    def sharded() -> nn.Module:
        model = Model()
        for layer in model.layers:
            fully_shard(layer)
        return fully_shard(model)

    plain = train(sharded())
    model = sharded()
    hermod.torch.watch(model)
    with recorded() as seen:
        check_equal(train(model), plain)
    scattered = tags(seen, "REDUCE_SCATTER")[-(LAYERS + 1) :]
    assert scattered == [f"micro_batch=1, type='dp', layer={layer}, backward=True" for layer in (2, 1, 0, 0)], scattered
    gathered = tags(seen, "ALL_GATHER")
    for micro_batch in range(2):
        for layer in range(LAYERS):
            assert f"micro_batch={micro_batch}, type='param', layer={layer}, backward=False" in gathered, gathered
            assert f"micro_batch={micro_batch}, type='param', layer={layer}, backward=True" in gathered, gathered


class Exchange(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, tokens: torch.Tensor) -> torch.Tensor:
        received = torch.empty_like(tokens)
        dist.all_to_all_single(received, tokens)
        return received

    backward = forward


class Experts(nn.Module):
    """Asks for its all-to-all twice where it is computed anew for the backward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.expert = nn.Linear(WIDTH, WIDTH)

    def _ask(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.expert(Exchange.apply(tokens))  # type: ignore[no-any-return, no-untyped-call]

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return checkpoint(self._ask, tokens, use_reentrant=False)  # type: ignore[no-any-return]


def case_experts() -> None:
    plain = train(Model(Experts))
    model = Model(Experts)
    watch = hermod.torch.watch(model)
    with recorded() as seen:
        check_equal(train(model), plain)
    passes = [
        f"micro_batch={micro_batch}, layer={layer}, backward={backward}"
        for micro_batch in range(2)
        for backward, layers in ((False, (0, 1, 2)), (True, (2, 2, 1, 1, 0, 0)))
        for layer in layers
    ]
    assert tags(seen, "ALL_TO_ALL") == passes * STEPS, tags(seen, "ALL_TO_ALL")
    watch.remove()


def case_pipeline() -> None:
    """Two stages, 1F1B: each message belongs to the micro-batch that it carries."""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    rank, group = dist.get_rank(), dist.new_group([0, 1])
    batch = torch.randn(MICRO_BATCHES, WIDTH, generator=torch.Generator().manual_seed(9))
    results = []
    with recorded() as seen:
        for watched in (False, True):
            torch.manual_seed(rank)
            layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
            stage = PipelineStage(copy.deepcopy(layers), rank, 2, torch.device("cpu"), group=group)
            if watched:
                hermod.torch.watch(stage)
            schedule = Schedule1F1B(stage, MICRO_BATCHES, loss_fn=nn.functional.mse_loss)
            optimizer = torch.optim.SGD(stage.submod.parameters(), lr=0.1)
            seen.clear()
            for _ in range(2):  # in the first one torch runs the model once more, to learn its shapes
                schedule.step(*([batch] if rank == 0 else []), target=torch.zeros_like(batch))
                optimizer.step()
            results.append(list(stage.submod.parameters()))
    check_equal(*results)
    layer = 1 if rank == 0 else 2
    messages = [f"micro_batch={each}, layer={layer}, backward={rank == 1}" for each in range(MICRO_BATCHES)]
    assert tags(seen, "SEND")[-MICRO_BATCHES:] == messages, tags(seen, "SEND")
