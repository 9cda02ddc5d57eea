"""Compares the parameters that were counted from a config.json with what its checkpoint and its name tell."""

from __future__ import annotations

import re
from pathlib import Path

from hermod.graph.keys import Config
from hermod.graph.model import Model
from hermod.graph.sizes import parameters
from theseus_common.files import decode_text, parse_json, read_limited

__all__ = ["doubts_about"]

_INDEXES = ("model.safetensors.index.json", "pytorch_model.bin.index.json")
_MAX_INDEX_BYTES = 64 << 20
_BYTES = {"float32": 4, "bfloat16": 2, "float16": 2}
#: A checkpoint also holds norms, biases and extra layers; a name is rounded, and may leave out the embeddings.
_CHECKPOINT_TOLERANCE = 0.05
_NAME_TOLERANCE = 0.35
# "70B", "1.5b" and the active ones of "A3B"; not "8x7B", which is no product.
_BILLIONS = re.compile(r"(?<![a-z\d.])(a?)(\d{1,4}(?:[._]\d{1,2})?)b(?![a-z\d])", re.IGNORECASE)


def doubts_about(model: Model, config: Config, file: Path) -> list[str]:
    """Returns a warning where the count of `model`, read from `config` in `file`, differs from another source."""
    total, active = parameters(model)
    counted = f"{total / 1e9:.2f} B parameters were counted"
    if (stored := _in_checkpoint(config, file)) is not None:
        source, count = stored
        if abs(total - count) <= _CHECKPOINT_TOLERANCE * count:
            return []
        return [f"{counted}, and {source} tells of {count / 1e9:.2f} B: the graph leaves out or misreads part of it"]
    for name in (model.name, str(config.get("_name_or_path") or "").rpartition("/")[2]):
        for is_active, billions in _BILLIONS.findall(name):
            # "llama_3_70b" has no decimal point, "phi-1_5b" has one; Llama 4 is named by its active parameters.
            readings = {float(billions.replace("_", ".")), float(billions.rpartition("_")[2])}
            counts = [active] if is_active else [total, active]
            if all(abs(count / 1e9 - each) > _NAME_TOLERANCE * each for count in counts for each in readings):
                named = f"{is_active}{billions}B"
                return [f"{counted}, {active / 1e9:.2f} B for a token, and the name says {named}: check the config"]
    return []


def _in_checkpoint(config: Config, file: Path) -> tuple[str, float] | None:
    """The name of the checkpoint beside a config.json, and its parameters; None where it does not tell them."""
    if file.name != "config.json":
        return None
    width = (
        None if "quantization_config" in config else _BYTES.get(str(config.get("dtype") or config.get("torch_dtype")))
    )
    for name in _INDEXES:
        try:
            metadata = parse_json(decode_text(read_limited(file.with_name(name), _MAX_INDEX_BYTES)))["metadata"]
            if "total_parameters" in metadata and "quantization_config" not in config:
                return name, float(metadata["total_parameters"])
            if width is not None:
                return name, metadata["total_size"] / width
        except (OSError, ValueError, LookupError, TypeError, OverflowError):
            continue  # the check is optional, and the user did not name this file
    single = file.with_name("model.safetensors")
    # A file of a few hundred bytes is a Git LFS pointer.
    if width is not None and single.is_file() and single.stat().st_size > 1024:
        return single.name, single.stat().st_size / width
    return None
