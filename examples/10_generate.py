"""Answers each line of standard input with a language model that is split over the ranks by tensor parallelism.

The script is written for gloo. To run it on Theseus, change only the command:

    echo "Why is the sky blue?" | theseus run --replace-gloo -- torchrun --standalone --nproc-per-node 3 10_generate.py

The number of ranks must divide the model's key-value heads, of which the default model has three.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator

import torch
import torch.distributed as dist
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.distributed.configuration_utils import DistributedConfig


def questions() -> Iterator[str]:
    """Yields rank 0's lines on all ranks."""
    while True:
        line = [sys.stdin.readline() if dist.get_rank() == 0 else ""]
        dist.broadcast_object_list(line)
        if not line[0]:
            return
        yield line[0].strip()


def main() -> None:
    """Rank 0 prints each answer and its speed."""
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument(
        "--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a name on the hub, or a folder"
    )
    options.add_argument("--tokens", type=int, default=48, help="the most tokens of an answer")
    given = options.parse_args()

    dist.init_process_group("gloo")
    tokenizer = AutoTokenizer.from_pretrained(given.model)
    split = DistributedConfig(tp_size=dist.get_world_size())
    model = AutoModelForCausalLM.from_pretrained(given.model, dtype=torch.float32, distributed_config=split)
    for question in questions():
        chat = [{"role": "user", "content": question}]
        text = str(tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False))
        prompt = tokenizer(text, add_special_tokens=False, return_tensors="pt")
        begin = time.perf_counter()
        tokens = model.generate(**prompt, max_new_tokens=given.tokens, do_sample=False)[0, prompt.input_ids.shape[1] :]
        seconds = time.perf_counter() - begin
        if dist.get_rank() == 0:
            print(tokenizer.decode(tokens, skip_special_tokens=True))
            print(f"[{len(tokens)} tokens, {len(tokens) / seconds:.2f} a second]", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
