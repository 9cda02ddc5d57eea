"""Follows the optimizers' steps and the captures of CUDA graphs in a Python that lacks Theseus.

`theseus run` appends this folder to PYTHONPATH, where torch finds the entry point. Unlike a sitecustomize, that hides
none of the user's files, and runs nothing in a process without torch.
"""

import importlib.util
import sys
import warnings
from pathlib import Path


def autoload() -> None:
    """Never raises: an import of torch must not fail because of us."""
    try:
        if importlib.util.find_spec("theseus_common") is None:
            package = Path(__file__).parents[3] / "theseus_common" / "__init__.py"
            spec = importlib.util.spec_from_file_location("theseus_common", package)
            assert spec is not None
            sys.modules[spec.name] = importlib.util.module_from_spec(spec)
        importlib.import_module("theseus_common.steps").steps.hook_optimizers()
        importlib.import_module("theseus_common.captures").announce_captures()
    except Exception as error:
        warnings.warn(f"Theseus cannot follow PyTorch's steps and graphs: {error}", stacklevel=2)
