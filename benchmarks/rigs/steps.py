"""The steps that a training program logs, and whether they are those of its reference. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

_LINE = re.compile(r"(\w+) step (\d+) loss (\S+) norm (\S+) at ([\d.]+)")


@dataclass(frozen=True)
class Step:
    """`number` counts from 1, `norm` is the gradient's, and `end` is in Unix seconds."""

    number: int
    loss: float
    norm: float
    end: float = 0.0


@dataclass(frozen=True)
class Program:
    """A function of the folder programs, and its sizes."""

    name: str
    steps: int = 4
    width: int = 64
    layers: int = 2
    tokens: int = 16

    def __str__(self) -> str:
        return f"{self.name}:steps={self.steps},width={self.width},layers={self.layers},tokens={self.tokens}"

    @property
    def gpus(self) -> int:
        """On each of two hosts."""
        return 4 if self.name == "megatron" else 2

    @property
    def tolerance(self) -> float:
        """The relative error of sums in another order, carried through the steps. bfloat16 has 8 bits."""
        return 2**-8 if self.name.endswith(("bf16", "mixed")) else 1e-4


def steps_in(lines: Iterable[str], name: str) -> list[Step]:
    """Returns the steps of one program in a job's output."""
    found = (each for each in map(_LINE.search, lines) if each and each[1] == name)
    return [Step(int(each[2]), float(each[3]), float(each[4]), float(each[5])) for each in found]


def differences(steps: Sequence[Step], reference: Sequence[Step], tolerance: float) -> list[str]:
    """Returns a sentence for each value that is not the reference's."""
    expected, found = {step.number: step for step in reference}, []
    for step in steps:
        if (right := expected.get(step.number)) is None:
            found.append(f"the reference has no step {step.number}")
            continue
        for what, own, theirs in (("loss", step.loss, right.loss), ("gradient norm", step.norm, right.norm)):
            if not (math.isfinite(own) and math.isclose(own, theirs, rel_tol=tolerance)):
                found.append(f"the {what} of step {step.number} is {own:.9g} instead of {theirs:.9g}")
    return found
