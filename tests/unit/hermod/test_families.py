"""A config is read as its family means it, or comes with a warning; the count is checked where something tells it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from hermod.cli import main
from hermod.graph.build import build, count_activities
from hermod.graph.builtin import CONFIGS, builtin_model
from hermod.graph.config import model_of, read_model
from hermod.graph.model import Kind, Layout
from hermod.graph.sizes import parameters


def sizes(
    family: str, layers: int, hidden: int, heads: int, kv_heads: int, vocabulary: int, **more: Any
) -> dict[str, Any]:
    names = (
        "model_type",
        "num_hidden_layers",
        "hidden_size",
        "num_attention_heads",
        "num_key_value_heads",
        "vocab_size",
    )
    return dict(zip(names, (family, layers, hidden, heads, kv_heads, vocabulary), strict=True), **more)


NEMOTRON = sizes(
    "nemotron_h", 9, 4096, 32, 8, 131072, hybrid_override_pattern="MEM*EMEM-", intermediate_size=21504,
    n_routed_experts=512, num_experts_per_tok=2, moe_intermediate_size=2688, moe_latent_size=1024,
    moe_shared_expert_intermediate_size=7688,
)  # fmt: skip
#: Each config, with the parameters of the model that Transformers 5.27 builds of it.
BUILT = [
    (NEMOTRON, 10_406_544_896),
    (sizes("jamba", 32, 4096, 32, 8, 65536, intermediate_size=14336, num_experts=16, num_experts_per_tok=2,
           expert_layer_period=2, expert_layer_offset=1, attn_layer_period=8, attn_layer_offset=4), 51_570_323_328),
    (sizes("ernie4_5_moe", 28, 2560, 20, 4, 103424, intermediate_size=12288, moe_num_experts=64, moe_k=6,
           moe_intermediate_size=1536, moe_layer_start_index=1, moe_num_shared_experts=2), 21_825_437_888),
    ({"model_type": "llama4", "text_config": sizes("llama4_text", 48, 5120, 40, 8, 202048, intermediate_size=8192,
           num_local_experts=16, num_experts_per_tok=1)}, 107_769_861_120),
    (sizes("qwen3_next", 48, 2048, 16, 2, 151936, head_dim=256, num_experts=512, num_experts_per_tok=10,
           moe_intermediate_size=512, shared_expert_intermediate_size=512, linear_num_key_heads=16,
           linear_key_head_dim=128, linear_num_value_heads=32, linear_value_head_dim=128), 79_674_391_296),
    (sizes("falcon", 32, 4544, 71, 71, 65024, multi_query=True), 6_921_720_704),
    ({"model_type": "mpt", "n_layers": 24, "d_model": 2048, "n_heads": 16, "vocab_size": 50368}, 1_311_213_568),
]  # fmt: skip


@pytest.mark.parametrize(("config", "built"), BUILT, ids=[config["model_type"] for config, _ in BUILT])
def test_families_count_as_transformers_does(config: dict[str, Any], built: int) -> None:
    model = model_of(config, "x")
    assert (parameters(model)[0], model.warnings) == (pytest.approx(built, rel=0.004), ())


def test_latent_experts_get_narrow_tokens() -> None:
    graph = build(model_of(NEMOTRON, "x"), Layout(ep=2, gpus_per_server=1, sequence=10))
    dispatch = next(each for each in graph.activities if each.kind is Kind.EP)
    assert (dispatch.layer, dispatch.flows[0][2]) == (1, 10 * 2 * 1024 * 2 / 2)


def test_what_is_not_known_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = {**CONFIGS["llama-3-70b"], "model_type": "novel", "layer_types": ["conv"] * 80}
    (tmp_path / "m.json").write_text(json.dumps(config))
    with pytest.raises(SystemExit, match="0"):
        main(["graph", str(tmp_path / "m.json")])
    warnings = capsys.readouterr().err
    assert "family 'novel' is not known" in warnings and "kind conv" in warnings
    with pytest.raises(ValueError, match="'novel' is not known, and num_routed_experts is 8"):
        model_of({**config, "num_routed_experts": 8}, "x")


@pytest.mark.parametrize(
    ("name", "metadata", "doubt"),
    [
        ("Qwen3-30B-A3B", None, ""),
        ("moe_3_30b-128x2B", None, ""),
        ("Qwen3-120B", None, "the name says 120B"),
        ("Qwen3-30B-A12B", None, "the name says A12B"),
        ("Qwen3-120B", {"total_size": 61e9}, ""),
        ("tuned", {"total_size": 80e9}, "tells of 40.00 B"),
        ("tuned", {"total_size": 61e9, "total_parameters": 20e9}, "tells of 20.00 B"),
    ],
)
def test_the_count_is_checked(name: str, metadata: dict[str, float] | None, doubt: str, tmp_path: Path) -> None:
    folder = tmp_path / name
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps({**CONFIGS["qwen3-30b-a3b"], "torch_dtype": "bfloat16"}))
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": metadata}))
    warnings = read_model(folder / "config.json").warnings
    assert [doubt in each for each in warnings] == [True] * bool(doubt)


@pytest.mark.parametrize("representatives", [False, True])
@pytest.mark.parametrize("layout", [Layout(pp=2, ep=8, dp=2, micro_batches=4), Layout(dp=8, zero=3, micro_batches=8)])
def test_the_size_of_a_graph_is_known_beforehand(layout: Layout, representatives: bool) -> None:
    model = builtin_model("mixtral-8x7b")
    made = len(build(model, layout, representatives=representatives).activities)
    assert count_activities(model, layout, 1, representatives) == pytest.approx(made, rel=0.1)


def test_a_rank_of_a_large_job_is_shown_as_one_of_its_stage(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["graph", "deepseek-v3", "--pp", "8", "--ep", "64", "--dp", "4", "--micro-batches", "8", "--rank", "700"])
    shown = capsys.readouterr().out
    assert "rank 700, as all ranks of stage 2" in shown and "F0 L16 experts" in shown and "F0 L8 " not in shown
