"""examples/08_finetune with a tiny model: an unchanged Trainer script heals, and has gloo's losses."""

import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "08_finetune"


def save_byte_tokenizer(folder, **options):
    """Returns the module transformers."""
    transformers = pytest.importorskip("transformers", reason="transformers is missing: pip install '.[finetune]'")
    from tokenizers import Tokenizer, models, pre_tokenizers

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: number for number, letter in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **options).save_pretrained(folder)
    return transformers


def save_tiny_model(folder):
    """Its gradients, 13 MB, still keep four slow NICs busy."""
    transformers = save_byte_tokenizer(folder)
    shape = {"vocab_size": 256, "n_positions": 64, "n_embd": 256, "n_layer": 4, "n_head": 4}
    transformers.GPT2LMHeadModel(transformers.GPT2Config(**shape, bos_token_id=0, eos_token_id=0)).save_pretrained(
        folder
    )


def test_the_script_has_no_word_about_us():
    assert "theseus" not in (EXAMPLE / "finetune.py").read_text().lower()


@pytest.mark.timeout(600)
@pytest.mark.exhaustive
def test_the_job_heals_and_its_losses_are_those_of_gloo(tmp_path, monkeypatch):
    monkeypatch.delenv("THESEUS_AGENT")
    save_tiny_model(tmp_path / "model")
    options = ["--model", tmp_path / "model", "--output", tmp_path, "--rate", "50mbit", "--steps", "18"]
    done = subprocess.run([sys.executable, EXAMPLE / "run.py", *options], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("its CPU tensors go through Theseus") == 1
    assert ": AllReduce runs on heal." in done.stdout or "no faster than rail failover" in done.stdout


@pytest.mark.slow
def test_hosts_that_name_the_job_differently_still_have_one_cluster_of_agents(bed, monkeypatch):
    """As with `theseus run -- torchrun --nnodes 2 ...` on each host."""
    monkeypatch.delenv("THESEUS_AGENT")
    program = """
import os, time
os.environ["THESEUS_JOB_ID"] = "named-by-" + os.environ["RANK"]
import torch, torch.distributed as dist
from theseus_py.agent.client import find
dist.init_process_group("theseus")
while not any(each.job == "named-by-0" and each.status()["has_quorum"] for each in find()):
    time.sleep(0.1)
dist.barrier()
"""
    bed.launch([sys.executable, "-c", program], hosts=[0, 1]).wait(120)
