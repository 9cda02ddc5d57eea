"""What each layer of a config.json is made of: attention or another mixer, and a plain FFN, experts or neither."""

from __future__ import annotations

import re
from collections.abc import Callable

from hermod.graph.families import Family
from hermod.graph.keys import Config, layer_list, number

__all__ = ["MOST_LAYERS", "block_kinds", "layer_pattern", "mixers_of", "moe_layers"]

MOST_LAYERS = 10_000
_BLOCKS = {"M": "mamba", "*": "attention", "-": "mlp", "E": "moe"}
_ATTENTION = ("attention", "full_attention", "sliding_attention", "chunked_attention", "indexed_attention")
_RECURRENT = ("mamba", "linear_attention")


def block_kinds(config: Config) -> list[str]:
    """Returns the kind of each layer where a layer is one block alone (Nemotron-H); else nothing."""
    pattern = config.get("hybrid_override_pattern")
    if pattern is None:
        return _names(config, "layers_block_type") if config.get("model_type") == "nemotron_h" else []
    if not isinstance(pattern, str) or not set(pattern) <= _BLOCKS.keys():
        raise ValueError(f"hybrid_override_pattern is {str(pattern)[:60]!r}: it must be made of {' '.join(_BLOCKS)}")
    return [_BLOCKS[letter] for letter in pattern]


def _names(config: Config, key: str, layers: int | None = None) -> list[str]:
    names = config.get(key) or []
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise ValueError(f"{key} is no list of names")
    if names and layers is not None and len(names) < layers:
        raise ValueError(f"{key} tells of {len(names)} layers, and num_hidden_layers says {layers}")
    return names[:layers]  # further ones predict further tokens


def moe_layers(config: Config, layers: int) -> tuple[bool, ...]:
    """Says of each layer whether it has experts: a list of layers decides, else every rule that the config states."""
    if kinds := block_kinds(config) or _names(config, "mlp_layer_types", layers):
        return tuple(kind in ("moe", "sparse") for kind in kinds)
    if (listed := layer_list(config, "moe_layers")) is not None:
        return tuple(layer in listed for layer in range(layers))
    first = number(config, ("first_k_dense_replace", "num_dense_layers", "moe_layer_start_index"), default=0)
    last = layers if config.get("moe_layer_end_index") == -1 else number(config, ("moe_layer_end_index",), layers)
    step = _period(config, ("decoder_sparse_step", "interleave_moe_layer_step", "moe_layer_interval"))
    period, offset = _period(config, ("expert_layer_period",)), number(config, ("expert_layer_offset",), default=0)
    plain = layer_list(config, "mlp_only_layers") or set()
    frequency = config.get("moe_layer_freq")
    pattern = layer_pattern(1 if frequency is None else frequency, layers)
    return tuple(
        pattern[layer]
        and first <= layer <= last
        and (layer + 1) % step == 0
        and layer % period == offset
        and layer not in plain
        for layer in range(layers)
    )


def _period(config: Config, keys: tuple[str, ...]) -> int:
    """Every how many layers; 1 where the config does not say."""
    return number(config, keys) if any(config.get(key) is not None for key in keys) else 1


def layer_pattern(frequency: object, layers: int) -> tuple[bool, ...]:
    """Reads moe_layer_freq: every n-th layer, a list of 0 and 1, or Megatron's text such as "[0]*3+[1]*58".

    The text is parsed, never evaluated. ValueError: it is none of these, or not as long as the model.
    """
    way_out = f"write a number, or a list of 0 and 1 for {layers} layers such as [0]*1+[1]*{layers - 1}"
    if isinstance(frequency, str):
        frequency = _parse_pattern(frequency, way_out)
    if isinstance(frequency, int) and not isinstance(frequency, bool) and frequency > 0:
        return tuple(layer % frequency == 0 for layer in range(layers))
    if not isinstance(frequency, list) or any(each not in (0, 1) for each in frequency):
        raise ValueError(f"moe_layer_freq is {str(frequency)[:60]!r}: {way_out}")
    if len(frequency) != layers:
        raise ValueError(f"moe_layer_freq tells of {len(frequency)} layers, and num_hidden_layers says {layers}")
    return tuple(bool(each) for each in frequency)


def _parse_pattern(text: str, way_out: str) -> int | list[int]:
    plain = re.sub(r"[\s'\"()]", "", text)
    if re.fullmatch(r"\d{1,5}", plain):
        return int(plain)
    pattern: list[int] = []
    for term in plain.split("+"):
        found = re.fullmatch(r"\[([01](?:,[01])*),?\](?:\*(\d{1,5}))?", term)
        if found is None:
            raise ValueError(f"moe_layer_freq is {text[:60]!r}: {way_out}")
        pattern += [int(each) for each in found[1].split(",")] * int(found[2] or 1)
        if len(pattern) > MOST_LAYERS:
            raise ValueError(f"moe_layer_freq tells of more than {MOST_LAYERS} layers")
    return pattern


def mixers_of(config: Config, family: Family, layers: int, hidden: int) -> tuple[tuple[int | None, ...], set[str]]:
    """Returns Model.mixers, and the kinds of layer that are not known and are taken for attention."""
    blocks = block_kinds(config)
    kinds = blocks or _names(config, "layer_types", layers) or _names(config, "layers_block_type", layers)
    if not kinds and (config.get("attn_layer_period") or family.mixer == "delta"):
        period = number(config, ("attn_layer_period", "full_attention_interval"), default=4) or 1
        offset = number(config, ("attn_layer_offset",), default=period - 1)
        kinds = ["attention" if layer % period == offset else "mamba" for layer in range(layers)]
    sizes: dict[str, int | None] = dict.fromkeys(_ATTENTION)
    if blocks:
        sizes |= {"mlp": 0, "moe": 0}
    if family.mixer and set(kinds) & set(_RECURRENT):
        sizes |= dict.fromkeys(_RECURRENT, MIXERS[family.mixer](config, hidden))
    mixers = tuple(sizes.get(kind) for kind in kinds)
    return (mixers if set(mixers) != {None} else ()), set(kinds) - sizes.keys()


def _mamba(config: Config, hidden: int) -> int:
    inner = hidden * number(config, ("mamba_expand",), default=2)
    rank = -(-hidden // 16) if config.get("mamba_dt_rank") in (None, "auto") else number(config, ("mamba_dt_rank",))
    return inner * (3 * hidden + 2 * rank + 3 * number(config, ("mamba_d_state",), default=16))


def _mamba2(config: Config, hidden: int) -> int:
    heads = number(config, ("mamba_num_heads", "mamba_n_heads"), default=128)
    inner = heads * number(config, ("mamba_head_dim", "mamba_d_head"), default=64)
    groups = number(config, ("n_groups", "mamba_n_groups"), default=8)
    return hidden * (3 * inner + 2 * groups * number(config, ("ssm_state_size", "mamba_d_state"), default=128) + heads)


def _gated_delta(config: Config, hidden: int) -> int:
    keys = number(config, ("linear_num_key_heads",)) * number(config, ("linear_key_head_dim",))
    heads = number(config, ("linear_num_value_heads",))
    return hidden * (2 * keys + 3 * heads * number(config, ("linear_value_head_dim",)) + 2 * heads)


#: Parameters of a mixer, from the config and the hidden size.
MIXERS: dict[str, Callable[[Config, int], int]] = {"mamba": _mamba, "mamba2": _mamba2, "delta": _gated_delta}
