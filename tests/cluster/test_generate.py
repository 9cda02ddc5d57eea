"""examples/10_generate.py with a tiny model: the ranks together give the text of one process."""

import subprocess
import sys
from pathlib import Path

import pytest
from cluster.test_finetune import save_byte_tokenizer

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "10_generate.py"
QUESTIONS = ("Why?", "And then?")


@pytest.mark.exhaustive
def test_the_answers_are_those_of_one_process(tmp_path):
    transformers = save_byte_tokenizer(tmp_path, chat_template="{{ messages[0].content }}")
    shape = {"vocab_size": 256, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}
    transformers.set_seed(0)
    config = transformers.LlamaConfig(**shape, num_attention_heads=2, initializer_range=1.0, eos_token_id=None)
    model = transformers.LlamaForCausalLM(config)
    model.save_pretrained(tmp_path)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path)
    expected = []
    for question in QUESTIONS:
        prompt = tokenizer(question, return_tensors="pt").input_ids
        expected.append(tokenizer.decode(model.generate(prompt, max_new_tokens=8)[0, prompt.shape[1] :]))

    theseus = [sys.executable, "-c", "from theseus_py.cli import main; main()", "run", "--replace-gloo", "--"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command = [*theseus, *torchrun, EXAMPLE, "--model", tmp_path, "--tokens", "8"]
    done = subprocess.run(command, input="\n".join(QUESTIONS), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("its CPU tensors go through Theseus") == 1
    assert done.stdout.splitlines()[::2] == expected and expected[0] != expected[1]
