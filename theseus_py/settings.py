"""Reads the settings of the native library (csrc/base/env.def), which also applies the settings files.

The library reads them once, on first use. So code that runs at import looks at os.environ instead: the program may
still change it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

__all__ = ["environment", "is_default", "record_folder", "requires_gpu", "restore_defaults", "seconds", "setting"]


def _rows() -> list[tuple[str, str, str, str, str]]:
    from theseus_py import _core  # callers can be imported without the extension

    return _core.describe_settings()


def _row(name: str) -> tuple[str, str, str, str, str]:
    return next(row for row in _rows() if row[0] == name)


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
    os.environ.update({name: default for name, _, default, source, _ in _rows() if source == "file" and chosen(name)})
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
    """Returns the value of a setting that is a duration. Like the library, it accepts hexadecimal numbers."""
    text = setting(name)
    return float.fromhex(text) if "x" in text.lower() else float(text)


def is_default(name: str) -> bool:
    """Returns whether neither the environment nor a file sets a setting."""
    return _row(name)[3] == "default"
