"""Finds live objects by their class.

Patched constructors would depend on the order of imports, and torch.compile warns of global module hooks.
"""

from __future__ import annotations

import gc
import sys
from itertools import chain, compress, starmap, tee
from typing import Any

MODULE = "torch.nn.Module"
DDP = "torch.nn.parallel.DistributedDataParallel"
FSDP1 = "torch.distributed.fsdp.FullyShardedDataParallel"
COMPILED = "torch._dynamo.eval_frame.OptimizedModule"
MESH = "torch.distributed.device_mesh.DeviceMesh"
STAGE = "torch.distributed.pipelining.stage._PipelineStageBase"
MEGATRON_DDP = "megatron.core.distributed.DistributedDataParallel"
MEGATRON_LAYER = "megatron.core.transformer.transformer_layer.TransformerLayer"


def classes(*names: str) -> tuple[type, ...]:
    """Returns those that the program has imported."""
    found = (getattr(sys.modules.get(module), name, None) for module, name in (each.rsplit(".", 1) for each in names))
    return tuple(each for each in found if isinstance(each, type))


def only(objects: Any, *names: str) -> list[Any]:
    """Returns the objects that are of these classes."""
    wanted = classes(*names)
    return [each for each in objects if isinstance(each, wanted)]


def alive(*names: str) -> list[Any]:
    """Returns all instances. It compares types, since isinstance would run the code of lazy proxies."""
    kinds = list(classes(*names))
    for kind in kinds:
        kinds.extend(type.__subclasses__(kind))
    wanted = set(map(id, kinds))
    # No bytecode, and so no other thread, runs while the list of all objects exists. A thread that is building a tuple
    # would fail on our reference to it.
    objects, again = tee(chain.from_iterable(starmap(gc.get_objects, [()])))
    return list(compress(objects, map(wanted.__contains__, map(id, map(type, again)))))
