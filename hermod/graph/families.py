"""What the code of a model family fixes and its config.json does not say, by `model_type`.

A family is listed once its count of parameters has been compared with that of the model which Hugging Face Transformers
builds from the same config.
"""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["FAMILIES", "Family"]


@dataclass(frozen=True)
class Family:
    """The defaults are Llama's, which most families follow."""

    gated: bool = True  # an FFN has three matrices, else two
    tied: bool = False  # embedding and head are one matrix, unless the config says otherwise
    ffn_ratio: int = 0  # an FFN is so many times the hidden size, unless the config says otherwise
    ffn_key: str = "intermediate_size_mlp"  # the width of an FFN without experts, where that has a key of its own
    shared_experts: int = 0  # unless the config says otherwise
    gated_attention: bool = False  # the query's projection has a gate of the same size
    mixer: str = ""  # what layers without attention have instead: a key of hermod.graph.layers.MIXERS


_GROUPS = {
    Family(): """
        bitnet deepseek_v2 deepseek_v3 deepseek_v32 exaone exaone4 exaone_moe flex_olmo glm glm4 glm4_moe glm4_moe_lite
        glm_moe_dsa gpt_oss granite granitemoe granitemoeshared helium internlm3 llama minimax_m2 ministral3 mistral
        mixtral olmo olmo2 olmo3 olmoe phi3 phimoe qwen2 qwen2_moe qwen3 qwen3_moe seed_oss stablelm aria_text dbrx""",
    Family(tied=True): "cohere cohere2 ernie4_5 ernie4_5_moe gemma gemma2 gemma3_text minicpm3 smollm3",
    Family(gated=False): "apertus arcee gpt_neox nemotron persimmon phi",
    Family(gated=False, ffn_ratio=4): "codegen gptj",
    Family(gated=False, tied=True, ffn_ratio=4): "bloom falcon gpt2 gpt_bigcode gpt_neo mpt opt starcoder2",
    Family(shared_experts=1): "llama4 llama4_text",
    Family(mixer="mamba"): "jamba",
    Family(gated=False, mixer="mamba2"): "nemotron_h",
    Family(mixer="mamba2", ffn_key="shared_intermediate_size"): "granitemoehybrid",
    Family(gated_attention=True, mixer="delta"): "qwen3_next qwen3_5_text qwen3_5_moe_text",
}
FAMILIES = {name: family for family, names in _GROUPS.items() for name in names.split()}
