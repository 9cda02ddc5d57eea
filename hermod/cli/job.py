"""The options that say which job is meant. Every command about a job has them, by `@of_job`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer

from hermod.cli.console import warn
from hermod.graph.builtin import CONFIGS, builtin_model
from hermod.graph.config import read_model
from hermod.graph.model import Gpu, Layout, Model


class Job(NamedTuple):
    """What is trained, how it is spread, and how fast its GPUs are."""

    model: Model
    layout: Layout
    gpu: Gpu


#: An option for each field of Layout.
_LAYOUT = {
    "dp": "Replicas of each expert (of the model, if it is dense).",
    "pp": "Pipeline stages.",
    "ep": "Ranks over which a layer's experts are spread.",
    "tp": "Ranks that share each matrix, inside a server.",
    "zero": "ZeRO stage, 0 to 3.",
    "micro_batches": "Micro-batches of a replica, in an iteration.",
    "micro_batch_size": "Sequences in a micro-batch.",
    "sequence": "Tokens in a sequence.",
    "virtual_stages": "Pieces of the model on a rank; 2 or more: interleaved 1F1B.",
    "overlap": "Interleave a forward and a backward pass, so that one computes while the other communicates.",
    "split": "Layers of each virtual stage, such as 16,15,15,15 (default: as even as possible).",
    "gpus_per_server": "GPUs per server, each with its own NIC.",
    "value_bytes": "Bytes of an activation or a parameter on the wire.",
    "gradient_bytes": "Bytes of a gradient on the wire.",
}
_GPU = {
    "peak_tflops": (Gpu().peak_flops / 1e12, "Peak speed of a GPU, in TFLOP/s."),
    "efficiency": (Gpu().efficiency, "Fraction of the peak speed that training reaches."),
}


def of_job(command: Callable[..., None]) -> Callable[..., None]:
    """Gives a command whose first parameter is a `Job` the argument and the options that make one."""

    def run(model: str, **options: Any) -> None:
        layout = {name: options.pop(name) for name in _LAYOUT}
        layout["split"] = _split(layout["split"])
        gpu = _gpu(options.pop("peak_tflops"), options.pop("efficiency"))
        found = model_named(model)
        for warning in found.warnings:
            warn(f"{model}: {warning}")
        command(Job(found, Layout(**layout), gpu), **options)

    argument = Annotated[str, typer.Argument(help=f"A config.json, or one of {', '.join(CONFIGS)}.", metavar="MODEL")]
    parameters = [inspect.Parameter("model", inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=argument)]
    for field in fields(Layout):
        default = "" if field.name == "split" else field.default
        parameters.append(_option(field.name, default, _LAYOUT[field.name]))
    parameters += [_option(name, default, text) for name, (default, text) in _GPU.items()]
    own = inspect.signature(command, eval_str=True).parameters.values()
    parameters += [each.replace(kind=inspect.Parameter.KEYWORD_ONLY) for each in own][1:]
    # This is where typer looks.
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {each.name: each.annotation for each in parameters}
    run.__doc__ = command.__doc__
    return run


def _option(name: str, default: Any, text: str) -> inspect.Parameter:
    flag = "--" + name.replace("_", "-")
    option = typer.Option(default, flag, help=text)
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=option, annotation=type(default))


def model_named(name: str) -> Model:
    """Returns the model of a file, or a well-known one. ValueError or OSError: neither."""
    file = Path(name)
    if file.is_dir():
        file /= "config.json"
    return read_model(file) if file.suffix == ".json" or file.exists() else builtin_model(name)


def _split(text: str) -> tuple[int, ...]:
    parts = [part.strip() for part in text.split(",") if part.strip()]
    if not all(part.isdigit() for part in parts):
        raise ValueError(f"--split '{text}' is no list of layers: write numbers with commas, such as 16,15,15,15")
    return tuple(map(int, parts))


def _gpu(peak_tflops: float, efficiency: float) -> Gpu:
    known = Gpu()
    peak = peak_tflops * 1e12
    return Gpu(known.name if peak == known.peak_flops else "your own", peak, efficiency)
