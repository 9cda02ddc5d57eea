"""Trains models, one after the other: torchrun ... -m benchmarks.rigs.programs NAME[:SIZE=NUMBER,...]..."""

from __future__ import annotations

import argparse
import gc
import importlib
import os
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.rigs.programs.run import Run

# Their libraries take seconds to import.
MODULES = {
    "llama": "hugging_face",
    "trainer": "hugging_face",
    "megatron": "megatron_gpt",
    "megatron_moe": "megatron_gpt",
}


def main() -> None:
    """Runs one rank."""
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("programs", nargs="+", help="such as fsdp:width=256,steps=10")
    options.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    options.add_argument("--folder", type=Path, default=Path(), help="a file NAME.stop here ends that program early")
    given = options.parse_args()
    if given.device == "cuda":
        torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
        # Megatron-Core makes dozens of groups that it never uses, so there each connects at its first call.
        is_lazy = any(each.startswith("megatron") for each in given.programs)
        dist.init_process_group("nccl", device_id=None if is_lazy else device)
    else:
        device = torch.device("cpu")
        dist.init_process_group("gloo")
    for program in given.programs:
        name, _, sizes = program.partition(":")
        numbers = {size: int(number) for size, number in (each.split("=") for each in sizes.split(",") if each)}
        train = getattr(importlib.import_module(f"{__package__}.{MODULES.get(name, 'layouts')}"), name)
        torch.manual_seed(0)
        train(Run(name, device, given.folder, **numbers))
        gc.collect()  # a graph must go before its communicator
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
