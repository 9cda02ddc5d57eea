"""Takes weights from the trainer over gloo, and generates text with each update."""

from __future__ import annotations

import argparse

import torch
from shared import digest, dist, load, open_store, weight_group
from transformers import AutoTokenizer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the Hugging Face Hub, or a folder")
parser.add_argument("--updates", type=int, default=2, help="after which it ends")
options = parser.parse_args()

dist.init_process_group("gloo")  # its own world, which a larger server needs for tensor parallelism
tokenizer = AutoTokenizer.from_pretrained(options.model)
model, trained = load(options.model)
prompt = tokenizer("A Python function", return_tensors="pt")
store = open_store(is_trainer=False)
trainer = weight_group(store, store.add("servers", 1), 1)

for _ in range(options.updates):
    weights = torch.empty(sum(each.numel() for each in trained))
    trainer.broadcast(weights, 0).wait()
    torch.nn.utils.vector_to_parameters(weights, trained)
    answer = model.generate(**prompt, max_new_tokens=12, do_sample=False, pad_token_id=model.config.eos_token_id)
    print(f"with {digest(weights)} {tokenizer.decode(answer[0])!r}")
trainer.shutdown()
dist.destroy_process_group()
