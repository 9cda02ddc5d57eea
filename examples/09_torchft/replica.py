"""One replica of a torchft job that fine-tunes the last block of a GPT-2, on CPUs.

It reads TORCHFT_LIGHTHOUSE, and serves a store of its own at MASTER_ADDR and MASTER_PORT.
"""

from __future__ import annotations

import argparse
import hashlib
import os
from datetime import timedelta
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
import torchft
from torchft.checkpointing.pg_transport import PGTransport
from transformers import AutoModelForCausalLM, AutoTokenizer

from theseus_py.torch.torchft import ProcessGroupTheseus

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the Hugging Face Hub, or a folder")
parser.add_argument("--replica", type=int, required=True)
parser.add_argument("--replicas", type=int, default=4)
parser.add_argument("--steps", type=int, default=36, help="only those count in which all replicas take part")
parser.add_argument("--more-steps", type=Path, help="a file that gets a line for each step to add, while the job runs")
parser.add_argument("--length", type=int, default=32, help="tokens in a sample")
options = parser.parse_args()
TIMEOUT = timedelta(seconds=120)

text = "\n".join(topics.values())[:100_000]
tokens = torch.tensor(AutoTokenizer.from_pretrained(options.model)(text, verbose=False)["input_ids"])
samples = tokens.unfold(0, options.length, options.length)
model: Any = AutoModelForCausalLM.from_pretrained(options.model).requires_grad_(False)
trained = model.transformer.h[-1].requires_grad_(True)
optimizer = torch.optim.AdamW(trained.parameters(), lr=1e-4)
progress = {"full steps": 0}


def state_dict() -> dict[str, Any]:
    """Return what a replica that comes back gets from a survivor."""
    return {"block": trained.state_dict(), "optimizer": optimizer.state_dict(), "progress": progress}


def load_state_dict(state: dict[str, Any]) -> None:
    """Take a survivor's state."""
    trained.load_state_dict(state["block"])
    optimizer.load_state_dict(state["optimizer"])
    progress.update(state["progress"])


def last_step() -> int:
    """Return the number of steps to make with all replicas."""
    return int(options.steps) + (len(options.more_steps.read_text().splitlines()) if options.more_steps else 0)


address = os.environ["MASTER_ADDR"]
distributed: Any = torch.distributed  # whose stubs do not export the store
store = distributed.TCPStore(address, int(os.environ["MASTER_PORT"]), is_master=True, wait_for_workers=False)
group = ProcessGroupTheseus(TIMEOUT)
manager = torchft.Manager(
    pg=group,
    load_state_dict=load_state_dict,
    state_dict=state_dict,
    min_replica_size=options.replicas - 1,
    replica_id=f"replica_{options.replica}",
    hostname=address,
    timeout=TIMEOUT,
    quorum_timeout=TIMEOUT,
    checkpoint_transport=PGTransport(group, TIMEOUT, torch.device("cpu")),
)

while progress["full steps"] < last_step():
    manager.start_quorum()
    optimizer.zero_grad()
    batch = samples[(manager.current_step() * options.replicas + options.replica) % len(samples)][None]
    loss = model(batch, labels=batch).loss
    loss.backward()
    gradients = [each.grad for each in trained.parameters()]
    mean = torch.nn.utils.parameters_to_vector(gradients)
    manager.allreduce(mean).wait()
    if manager.should_commit():  # else a replica has died, and the step is repeated without it
        torch.nn.utils.vector_to_parameters(mean, gradients)
        optimizer.step()
        progress["full steps"] += manager.num_participants() == options.replicas
        print(f"step {manager.current_step()} replicas {manager.num_participants()} loss {loss.item():.3f}")

weights = torch.nn.utils.parameters_to_vector(trained.parameters()).detach().numpy()
print(f"weights {hashlib.sha256(weights.tobytes()).hexdigest()[:16]}")
manager.shutdown()
