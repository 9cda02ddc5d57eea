"""What the trainer and the server have in common: the model, and the group that carries its weights."""

from __future__ import annotations

import hashlib
import os
from datetime import timedelta
from typing import Any

import torch
from transformers import AutoModelForCausalLM

dist: Any = torch.distributed  # whose stubs export neither stores nor groups
TIMEOUT = timedelta(seconds=120)
PORT = 29520


def load(name: str) -> tuple[Any, list[torch.nn.Parameter]]:
    """Return a GPT-2, and the parameters of its last block, which alone are trained."""
    model: Any = AutoModelForCausalLM.from_pretrained(name).requires_grad_(False)
    return model, list(model.transformer.h[-1].requires_grad_(True).parameters())


def open_store(*, is_trainer: bool) -> Any:
    """Return the store of the trainer's first rank, in which each start of the server takes a number."""
    address = os.environ["TRAINER_ADDR"]
    return dist.TCPStore(address, PORT, is_master=is_trainer, timeout=TIMEOUT, wait_for_workers=False)


def weight_group(store: Any, number: int, rank: int) -> Any:
    """Join the trainer's first rank (0) and one start of the server (1), beside each job's own world."""
    return dist.ProcessGroupGloo(dist.PrefixStore(f"weights{number}", store), rank, 2, TIMEOUT)


def digest(weights: torch.Tensor) -> str:
    """Return a short hash."""
    return hashlib.sha256(weights.numpy().tobytes()).hexdigest()[:12]
