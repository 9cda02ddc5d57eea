"""Reads the settings of the native library (csrc/base/env.def), which also applies the settings files.

Most belong to the process, and are read on first use and at its first communicator. So code that runs at import looks
at os.environ instead: the program may still change it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

from theseus_py.errors import InvalidArgument

__all__ = [
    "environment",
    "is_default",
    "options",
    "record_folder",
    "requires_gpu",
    "restore_defaults",
    "seconds",
    "setting",
]


def _rows() -> list[tuple[str, str, str, str, str]]:
    from theseus_py import _core  # callers can be imported without the extension

    return _core.describe_settings()


def _row(name: str) -> tuple[str, str, str, str, str]:
    return next(row for row in _rows() if row[0] == name)


@contextlib.contextmanager
def options(**values: str | float | timedelta | os.PathLike[str]) -> Iterator[None]:
    """Override settings for the communicators, unique ids and PyTorch groups that this thread makes in the block.

    A name is that of a communicator's setting, in any letter case, with or without `THESEUS_`, as in
    `options(deterministic="tree", timeout="30m")`. The values hold for the life of those communicators, and for their
    children. Raises InvalidArgument for any other name, and for an invalid value.
    """
    from theseus_py import _core

    outer = _core.setting_options()
    given = {}
    for name, value in values.items():
        if not isinstance(value, str | int | float | timedelta | os.PathLike):
            raise InvalidArgument(
                f"options: {name} is {type(value).__name__}; give a text, a number, a duration or a path"
            )
        prefix = "" if name.upper().startswith(("THESEUS_", "NCCL_")) else "THESEUS_"
        given[prefix + name.upper()] = str(value.total_seconds() if isinstance(value, timedelta) else value)
    _core.set_setting_options(outer | given)
    try:
        yield
    finally:
        _core.set_setting_options(outer)


def environment() -> dict[str, str]:
    """Returns os.environ plus the settings that only a file gives, for code that also reads a launcher's variables.

    A secret in a file is left out, because the library describes it with a placeholder.
    """
    from_files = {name: value for name, value, _, source, _ in _rows() if source == "file" and "SECRET" not in name}
    return {**from_files, **os.environ}


def restore_defaults(chosen: Callable[[str], bool]) -> None:
    """Gives the chosen settings their defaults in this process, whatever the environment and the files say."""
    from theseus_py import _core

    for name in [name for name in os.environ if chosen(name)]:
        del os.environ[name]
    _core.reload_settings()
    for name, _, default, source, _ in _rows():
        if source == "file" and chosen(name):
            os.environ[name] = "" if name.startswith("NCCL_") else default  # NCCL's defaults are not all values
    _core.reload_settings()


def setting(name: str) -> str:
    """Returns the value of a setting."""
    return _row(name)[1]


def record_folder() -> Path | None:
    """Returns the folder of the jobs' records; None if THESEUS_RECORD_DIR is off."""
    if chosen := setting("THESEUS_RECORD_DIR"):
        return None if chosen == "off" else Path(chosen).absolute()
    state = Path(os.environ.get("XDG_STATE_HOME", ""))
    home = Path(os.path.expanduser("~"))
    if not home.is_absolute():  # a container's user may have none; writing then fails, and the job says so
        home = Path("/nonexistent")
    return (state if state.is_absolute() else home / ".local/state") / "theseus/records"


def requires_gpu() -> bool:
    """Returns whether THESEUS_DEVICE puts all buffers on GPUs, instead of following each call's."""
    return setting("THESEUS_DEVICE") in ("cuda", "cuda-emu")


def seconds(name: str) -> float:
    """Returns the value of a setting that is a duration."""
    return float(setting(name))


def is_default(name: str) -> bool:
    """Returns whether neither the environment nor a file sets a setting."""
    return _row(name)[3] == "default"
