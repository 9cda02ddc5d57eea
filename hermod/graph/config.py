"""A model's sizes from its public config.json, whose keys differ from family to family."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from hermod.graph.crosscheck import doubts_about
from hermod.graph.families import FAMILIES, Family
from hermod.graph.keys import Config, number
from hermod.graph.layers import MOST_LAYERS, block_kinds, layer_pattern, mixers_of, moe_layers
from hermod.graph.model import LatentAttention, Model
from theseus_common.files import decode_text, naming, parse_json, read_limited

__all__ = ["layer_pattern", "model_of", "read_model"]

_MAX_BYTES = 4 << 20

_LAYERS = ("num_hidden_layers", "n_layer", "n_layers", "num_layers")
_HIDDEN = ("hidden_size", "n_embd", "n_embed", "d_model")
_HEADS = ("num_attention_heads", "n_head", "n_heads", "num_heads")
_KV_HEADS = ("num_key_value_heads", "num_kv_heads", "n_head_kv", "kv_n_heads", "multi_query_group_num")
_FFN = ("intermediate_size", "n_inner", "ffn_hidden_size", "ffn_dim")
_EXPERTS = ("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts")
_TOP_K = ("num_experts_per_tok", "num_experts_per_token", "moe_topk", "moe_top_k", "moe_k", "top_k_experts")
_SHARED_FFN = ("shared_expert_intermediate_size", "moe_shared_expert_intermediate_size", "shared_intermediate_size")
_SHARED_EXPERTS = ("n_shared_experts", "num_shared_experts", "num_shared_expert", "moe_num_shared_experts")
#: Where models that also see or hear keep their language model.
_LANGUAGE_MODEL = ("thinker_config", "text_config", "llm_config", "language_config")
_COUNT_OF_EXPERTS = re.compile(r"(?:num|n)_(?:\w+_)?experts?|experts?_(?:num|count)")


def read_model(file: Path) -> Model:
    """Returns the model of a config.json. ValueError names the key that is missing or wrong; OSError: no such file.

    Its count of parameters is compared with what the file's folder and name tell: see Model.warnings.
    """
    with naming(file):
        found = parse_json(decode_text(read_limited(file, _MAX_BYTES)), non_finite=True)
        if not isinstance(found, dict):
            raise ValueError("it holds no JSON object")
        model = model_of(found, file.absolute().parent.name if file.name == "config.json" else file.stem)
    return replace(model, warnings=(*model.warnings, *doubts_about(model, found, file)))


def model_of(config: Mapping[str, Any], name: str) -> Model:
    """Returns the model of a config.json's content. ValueError names the key that is missing or wrong."""
    config = _language_model(config)
    model_type = str(config.get("model_type"))
    try:
        return _model_of(config, FAMILIES.get(model_type, Family()), name)
    except ValueError as error:
        if model_type in FAMILIES or "model_type" not in config:
            raise
        raise ValueError(f"the model family '{model_type[:60]}' is not known, and {error}") from None


def _model_of(config: Config, family: Family, name: str) -> Model:
    blocks = block_kinds(config)
    layers = number(config, _LAYERS, len(blocks) or None, most=MOST_LAYERS)
    if blocks and not len(blocks) == layers <= MOST_LAYERS:
        raise ValueError(f"its pattern tells of {len(blocks)} layers, and num_hidden_layers says {layers}")
    hidden, heads = number(config, _HIDDEN), number(config, _HEADS)
    experts = number(config, _EXPERTS, default=0)
    moe = moe_layers(config, layers) if experts > 1 else (False,) * layers
    without_ffn = tuple(layer for layer, kind in enumerate(blocks) if kind not in ("mlp", "moe"))
    mixers, unknown_layers = mixers_of(config, family, layers, hidden)
    tied = config.get("tie_word_embeddings")
    return Model(
        name=name,
        hidden=hidden,
        heads=heads,
        kv_heads=_kv_heads(config, heads),
        head_dim=number(config, ("head_dim", "attention_head_dim", "kv_channels"), 0, first=True) or hidden // heads,
        vocabulary=number(config, ("vocab_size", "padded_vocab_size"), first=True),
        moe=moe,
        ffn=0 if sum(moe) + len(without_ffn) == layers else _dense_ffn(config, family, hidden),
        gated=family.gated,
        latent=_latent(config),
        tied_embeddings=tied if isinstance(tied, bool) else family.tied,
        extra_layers=number(config, ("num_nextn_predict_layers",), default=0),
        gated_attention=family.gated_attention,
        mixers=mixers,
        without_ffn=without_ffn,
        warnings=_warnings(config, unknown_layers),
        **(_expert_sizes(config, family, experts) if any(moe) else {}),
    )


def _language_model(config: Config) -> Config:
    """The keys of the language model, in one mapping."""
    if config.get("is_encoder_decoder") is True:
        raise ValueError("it is an encoder-decoder model, and the graph is that of a decoder alone")
    for key in _LANGUAGE_MODEL:
        inner = config.get(key)
        if inner is not None and not isinstance(inner, Mapping):
            raise ValueError(f"{key} is no object")
        if inner:
            config = {**config, **inner}
    for key in ("attn_config", "ffn_config"):  # DBRX, MPT
        if isinstance(config.get(key), Mapping):
            config = {**config[key], **config}
    return config


def _warnings(config: Config, unknown_layers: set[str]) -> tuple[str, ...]:
    """What may make the sizes wrong. ValueError where they surely would be: experts under a key that is not known."""
    for key, value in config.items() if all(config.get(key) is None for key in _EXPERTS) else ():
        if _COUNT_OF_EXPERTS.fullmatch(key) and key not in _SHARED_EXPERTS and isinstance(value, int) and value > 1:
            raise ValueError(f"{key} is {value}, and the number of experts is missing: state it as num_experts")
    warnings = []
    if (family := str(config.get("model_type"))) not in FAMILIES:
        what = f"the model family '{family[:60]}' is not known" if "model_type" in config else "there is no model_type"
        warnings.append(f"{what}: its keys are read as Llama's and Mixtral's, so check the count of parameters")
    if config.get("word_embed_proj_dim") not in (None, config.get("hidden_size")):
        warnings.append("its embeddings are counted as wide as hidden_size, not as word_embed_proj_dim")
    if unknown_layers:
        warnings.append(f"layers of kind {', '.join(sorted(unknown_layers))[:100]} are counted as attention")
    return tuple(warnings)


def _kv_heads(config: Config, heads: int) -> int:
    if config.get("multi_query") is True and not config.get("new_decoder_architecture"):  # Falcon, StarCoder
        return 1
    return number(config, _KV_HEADS, default=0, first=True) or heads


def _dense_ffn(config: Config, family: Family, hidden: int) -> int:
    # Llama 4 and others have a key for a plain layer's width; GPT-2 leaves out what is four times the hidden size.
    ratio = number(config, ("expansion_ratio",), default=4 if "n_embd" in config else family.ffn_ratio)
    return number(config, (family.ffn_key, "dense_intermediate_size", *_FFN), ratio * hidden or None, first=True)


def _expert_sizes(config: Config, family: Family, experts: int) -> dict[str, Any]:
    top_k = number(config, _TOP_K)
    if not 0 < top_k <= experts:
        key = next(key for key in _TOP_K if config.get(key) is not None)
        raise ValueError(
            f"{key} is {top_k}, but there are {experts} experts: a token can choose 1 to {experts} of them"
        )
    # Where all layers have experts, some families call an expert's width intermediate_size.
    width = number(config, ("moe_intermediate_size", "expert_ffn_hidden_size", *_FFN), first=True)
    shared = number(config, _SHARED_FFN, default=0) or width * number(config, _SHARED_EXPERTS, family.shared_experts)
    return {
        "experts": experts,
        "top_k": top_k,
        "expert_ffn": width,
        "shared_ffn": shared,
        "expert_hidden": number(config, ("moe_latent_size",), default=0),
    }


def _latent(config: Config) -> LatentAttention | None:
    if not config.get("kv_lora_rank"):
        return None
    return LatentAttention(
        query_rank=number(config, ("q_lora_rank",), default=0),
        key_value_rank=number(config, ("kv_lora_rank",)),
        plain_dim=number(config, ("qk_nope_head_dim",)),
        rotary_dim=number(config, ("qk_rope_head_dim",)),
        value_dim=number(config, ("v_head_dim",)),
    )
