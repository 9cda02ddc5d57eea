"""Models from config.json: sizes are the published ones, and keys that mislead are understood or refused."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from hermod.graph.builtin import CONFIGS, builtin_model
from hermod.graph.config import layer_pattern, model_of, read_model
from hermod.graph.layout import pieces
from hermod.graph.model import Layout
from hermod.graph.sizes import attention_flops, expert_flops, head_flops, parameters


def config(name: str, **changes: Any) -> dict[str, Any]:
    """A known config with other keys; None takes one away."""
    return {key: value for key, value in {**CONFIGS[name], **changes}.items() if value is not None}


@pytest.mark.parametrize(
    ("name", "total", "active"),
    [
        ("qwen1.5-moe-a2.7b", 14.3, 2.7),
        ("qwen3-30b-a3b", 30.5, 3.3),
        ("mixtral-8x7b", 46.7, 12.9),
        ("deepseek-v3", 671, 37),
        ("llama-3-70b", 70.6, 70.6),
    ],
)
def test_parameters_are_the_published_ones(name: str, total: float, active: float) -> None:
    assert parameters(builtin_model(name)) == (
        pytest.approx(total * 1e9, rel=0.005),
        pytest.approx(active * 1e9, rel=0.02),
    )


@pytest.mark.parametrize("name", CONFIGS)
def test_a_token_costs_two_operations_for_each_parameter_it_uses(name: str) -> None:
    """Without attention scores (a sequence of no length), and but for the embedding, which is only looked up."""
    model = builtin_model(name)
    layers = range(model.layers)
    flops = sum(attention_flops(model, layer, 0) + expert_flops(model, layer) for layer in layers) + head_flops(model)
    assert flops == pytest.approx(2 * (parameters(model)[1] - model.vocabulary * model.hidden))


def test_a_head_is_as_wide_as_its_key_says() -> None:
    assert builtin_model("qwen3-30b-a3b").head_dim == 128  # and not 2048 / 32
    assert model_of(config("qwen3-30b-a3b", head_dim=None), "x").head_dim == 64


def test_experts_go_by_several_names() -> None:
    assert [builtin_model(name).experts for name in CONFIGS] == [60, 128, 8, 256, 0]
    assert builtin_model("mixtral-8x7b").expert_ffn == 14336  # where intermediate_size is an expert's
    assert builtin_model("qwen1.5-moe-a2.7b").shared_ffn == 5632
    assert builtin_model("deepseek-v3").shared_ffn == 2048
    with pytest.raises(ValueError, match="num_experts 60 and num_local_experts 8 contradict"):
        model_of(config("qwen1.5-moe-a2.7b", num_local_experts=8), "x")


def test_first_layers_without_experts() -> None:
    model = builtin_model("deepseek-v3")
    assert model.moe == (False,) * 3 + (True,) * 58
    assert model.extra_layers == 1
    assert (
        model_of(config("deepseek-v3", first_k_dense_replace=None, moe_layer_freq="[0]*3+[1]*58"), "x").moe == model.moe
    )


def test_layers_without_experts_in_between() -> None:
    every_other = model_of(config("qwen3-30b-a3b", decoder_sparse_step=2, mlp_only_layers=[1]), "x")
    assert every_other.moe == (False, False) + (False, True) * 23


@pytest.mark.parametrize("text", ["[0]*1+[1]*3", "'([0]+[1]*3)'", "[0, 1, 1, 1]", '"[0,1]+[1]*2"'])
def test_patterns_of_layers(text: str) -> None:
    assert layer_pattern(text, 4) == (False, True, True, True)


@pytest.mark.parametrize(
    "text",
    ["__import__('os').abort()", "[1]*4*9", "[2]*4", "[1]*99999+" * 9 + "[1]", "[1]*3", "", "0", 0, [1, 2], None, 1.5],
)
def test_other_patterns_are_refused(text: object) -> None:
    """They are read, never run."""
    with pytest.raises(ValueError, match="moe_layer_freq"):
        layer_pattern(text, 4)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"num_experts_per_tok": 61}, "num_experts_per_tok is 61, but there are 60 experts"),
        ({"num_experts_per_tok": None}, "num_experts_per_tok or .* is missing"),
        ({"hidden_size": None}, "hidden_size or n_embd .* is missing"),
        ({"hidden_size": "2048"}, "hidden_size is '2048': it must be a whole number"),
        ({"num_hidden_layers": 10**9}, "num_hidden_layers is '1000000000'"),
        ({"mlp_only_layers": "all"}, "mlp_only_layers"),
    ],
)
def test_errors_name_the_key(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        model_of(config("qwen1.5-moe-a2.7b", **changes), "x")


def test_files(tmp_path: Path) -> None:
    folder = tmp_path / "my-model"
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps({"text_config": CONFIGS["mixtral-8x7b"]}))
    assert read_model(folder / "config.json").name == "my-model"
    for wrong in ("[1]", "{", "[" * 100_000):
        (folder / "config.json").write_text(wrong)
        with pytest.raises(ValueError, match=r"config\.json: "):
            read_model(folder / "config.json")


def test_layers_that_do_not_divide() -> None:
    """DeepSeek-V3 has 61."""
    parts = pieces(builtin_model("deepseek-v3"), Layout(pp=16))
    assert [len(part) for part in parts] == [4] * 13 + [3] * 3
    assert [layer for part in parts for layer in part] == list(range(61))
