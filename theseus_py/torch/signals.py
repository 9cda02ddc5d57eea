"""Keeps signal handlers out of the waits that are written in Python (csrc/bindings/signals.h)."""

from __future__ import annotations

import functools
from collections.abc import Callable


def deferring_signals[**Arguments, Result](function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
    """Let signal handlers run after `function`, as if it were one call into gloo. The default Ctrl-C interrupts it."""
    from theseus_py import _core  # every `import torch` loads this module, and must not load the library

    # A wrapper in Python would run the handlers itself, before a caller in C++ has the result.
    return functools.wraps(function)(functools.partial(_core.call_deferring_signals, function))
