"""Reads the values of a config.json, which each family calls by keys of its own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["Config", "layer_list", "number"]

Config = Mapping[str, Any]


def number(
    config: Config, keys: tuple[str, ...], default: int | None = None, *, first: bool = False, most: int = 1 << 32
) -> int:
    """Returns what one of the keys says; null is as good as missing. `first`: earlier keys win, else all must agree."""
    found = {key: _same_for_all_layers(config[key]) for key in keys if config.get(key) is not None}
    if not found:
        if default is None:
            raise ValueError(f"{' or '.join(keys)} is missing")
        return default
    least = 1 if default is None else 0
    for key, value in found.items():
        if not isinstance(value, int) or isinstance(value, bool) or not least <= value <= most:
            raise ValueError(f"{key} is {str(value)[:60]!r}: it must be a whole number from {least} to {most}")
    values = list(found.values())
    if not first and len(set(values)) > 1:
        said = " and ".join(f"{key} {value}" for key, value in found.items())
        raise ValueError(f"{said} contradict each other: keep the one that is true")
    return int(values[0])


def _same_for_all_layers(value: Any) -> Any:
    """Some families list a size layer by layer."""
    return value[0] if isinstance(value, list) and value and value.count(value[0]) == len(value) else value


def layer_list(config: Config, key: str) -> set[int] | None:
    """Returns the layers that a key lists; None where it is missing."""
    listed = config.get(key)
    if listed is not None and not (isinstance(listed, list) and all(isinstance(layer, int) for layer in listed)):
        raise ValueError(f"{key} is no list of layer numbers")
    return None if listed is None else set(listed)
