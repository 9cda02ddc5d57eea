"""Asks the installed torch which calls its gloo cannot make, so that they are left out of the draw."""

from __future__ import annotations

import dataclasses
import json
import os

import calls
import torch.distributed as dist
from programs import COLLECTIVES, REDUCING, Call, Feature, Program, Step, reductions_of, styles_of, types_of


def _works(call: Call) -> bool:
    program = Program(0, 1, ((0,),), (), None, {})
    try:
        calls.run_step(program, Step((call,)), 0, [dist.group.WORLD], control=True)
    except (RuntimeError, ValueError, TypeError, AttributeError):
        return False
    return True


def _try_all() -> list[Feature]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    lacking: list[Feature] = []
    for kind in COLLECTIVES:
        plain = Call(kind, 0, "blocking", "float32", 3, "SUM", 0, 0, (), 0)
        variants = {style: dataclasses.replace(plain, style=style) for style in styles_of(kind, alone=True)}
        variants |= {dtype: dataclasses.replace(plain, dtype=dtype) for dtype in types_of(kind)}
        for dtype in ("int32", "float32"):
            variants |= {op: dataclasses.replace(plain, dtype=dtype, reduction=op) for op in reductions_of(kind, dtype)}
        lacking += [(kind, name) for name, call in variants.items() if not _works(call)]
        # A gloo that takes a bitwise reduction of floats ignores the reduction, and sums.
        if kind in REDUCING and _works(dataclasses.replace(plain, reduction="BAND")):
            lacking += [(kind, op) for op in (*reductions_of(kind, "int32"), "AVG") if op != "SUM"]
    return lacking


def lacking_features() -> frozenset[Feature]:
    """Tries each in a child, since this process must have no threads when it forks ranks."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(writing, json.dumps(_try_all()).encode())
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as answer:
        lacking = frozenset((kind, name) for kind, name in json.load(answer))
    os.waitpid(child, 0)
    return lacking
