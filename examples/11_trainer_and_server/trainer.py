"""Fine-tunes a GPT-2 with DDP on gloo, and sends the weights to a server whenever there is one."""

from __future__ import annotations

import argparse
import itertools
import time
from pathlib import Path
from pydoc_data.topics import topics

import torch
from shared import digest, dist, load, open_store, weight_group
from transformers import AutoTokenizer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the Hugging Face Hub, or a folder")
parser.add_argument("--until", type=Path, required=True, help="training ends when this file exists")
options = parser.parse_args()
LENGTH, STEPS_PER_UPDATE = 16, 3

dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
store = open_store(is_trainer=True) if rank == 0 else None
text = "\n".join(topics.values())[:100_000]
tokens = torch.tensor(AutoTokenizer.from_pretrained(options.model)(text, verbose=False)["input_ids"])
samples = tokens.unfold(0, LENGTH, LENGTH)
model, trained = load(options.model)
parallel = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)  # all have loaded the same weights
optimizer = torch.optim.AdamW(trained, lr=1e-4)
server, starts = None, 0

for step in itertools.count(1):
    began = time.monotonic()
    batch = samples[(step * ranks + rank) % len(samples)][None]
    loss = parallel(batch, labels=batch).loss
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if store is not None:
        print(f"step {step} loss {loss.item():.3f} {time.monotonic() - began:.2f} s")
        try:
            if (newest := store.add("servers", 0)) > starts:
                starts = newest
                server = weight_group(store, newest, 0)
            if server is not None and step % STEPS_PER_UPDATE == 0:
                weights = torch.nn.utils.parameters_to_vector(trained).detach()
                print(f"sending {digest(weights)}")
                server.broadcast(weights, 0).wait()
        except RuntimeError as error:
            print(f"the server is gone: {error}")
            server = None
    done = torch.tensor(int(options.until.exists()))
    dist.all_reduce(done)
    if done:
        break
dist.destroy_process_group()
