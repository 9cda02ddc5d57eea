"""The one way to read a user's text file: any Unicode encoding, within a limit of size.

Every function raises ValueError for what it refuses. docs/reference/files.md lists the limits of each reader.
"""

from __future__ import annotations

import json
import os
import re
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

__all__ = ["decode_text", "naming", "parse_json", "parse_toml", "read_limited", "read_toml", "start_of"]

_OTHER_CONTENT = {
    b"\x1f\x8b": "it is compressed with gzip: unpack it first",
    b"PK\x03\x04": "it is a ZIP archive: unpack it first",
    b"version https://git-lfs": "it is a Git LFS pointer: fetch the file with 'git lfs pull'",
}
# The tomllib of Python 3.12 needs quadratic time and memory for the parts of a key. That of 3.15 stops at 1,000.
_ENDLESS_KEY = re.compile(r"(?:\.[^.=,\n]*+){1000}")
_TOO_DEEP = "it nests deeper than can be read"


@contextmanager
def naming(file: object, kind: type[ValueError] = ValueError) -> Iterator[None]:
    """Puts the file's name before the message of a ValueError, and raises that as `kind`."""
    try:
        yield
    except ValueError as error:
        raise kind(f"{file}: {error}") from None


def read_limited(file: Path, max_bytes: int) -> bytes:
    """Returns a file's bytes. The limit also holds for pipes and devices, which have no size. Raises OSError."""
    with file.open("rb") as stream:
        size = os.fstat(stream.fileno()).st_size
        data = stream.read(size or max_bytes + 1) if size <= max_bytes else b""
    if max(size, len(data)) > max_bytes:
        raise ValueError(f"it is larger than the limit of {max_bytes / (1 << 20):g} MiB")
    return data


def start_of(data: bytes) -> str:
    """Returns the first characters that are not blank, by which a caller tells formats apart."""
    return data[:4096].decode(json.detect_encoding(data), errors="ignore").lstrip("\ufeff \t\r\n")


def decode_text(data: bytes) -> str:
    """Returns the text in UTF-8, UTF-16 or UTF-32, with or without a byte order mark. Code pages are not guessed."""
    for start, refusal in _OTHER_CONTENT.items():
        if data.startswith(start):
            raise ValueError(refusal)
    encoding = json.detect_encoding(data)
    try:
        return data.decode(encoding).lstrip("\ufeff")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        name = encoding.removesuffix("-sig").upper()
        raise ValueError(f"line {line} is not valid {name} text: save the file as UTF-8") from None


def parse_json(text: str, *, non_finite: bool = False) -> Any:
    """Returns the value of a JSON document. A key that an object has twice is refused: one value would be lost.

    non_finite: accept NaN and Infinity, which Python programs write
    """

    def refuse(constant: str) -> None:
        raise ValueError(f"{constant} is not a number")

    try:
        return json.loads(text, object_pairs_hook=_unique, parse_constant=None if non_finite else refuse)
    except json.JSONDecodeError as error:
        raise ValueError(f"it is not valid JSON: {error}" if text.strip() else "it is empty") from None
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    except ValueError as error:  # Python's own refusal of a huge integer goes on with advice for programmers
        raise ValueError(str(error).partition("; use sys.")[0]) from None


def read_toml[T](file: Path, shape: type[T], max_bytes: int) -> T:
    """Returns a TOML file as `shape`, a msgspec Struct. OSError: as open()."""
    return parse_toml(decode_text(read_limited(file, max_bytes)), shape)


def parse_toml[T](text: str, shape: type[T]) -> T:
    """Returns a TOML document as `shape`, a msgspec Struct."""
    import msgspec

    text = re.sub(r"\r\n?", "\n", text)
    if _ENDLESS_KEY.search(text):
        raise ValueError(_TOO_DEEP)
    try:
        return msgspec.convert(tomllib.loads(text), shape)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    except tomllib.TOMLDecodeError as error:
        place = re.search(r"at line (\d+)", str(error))
        # In ASCII, so that a no-break space or a curly quote shows.
        line = f": {text.split(chr(10))[int(place[1]) - 1][:80]!a}" if place else ""
        raise ValueError(f"it is not valid TOML: {error}{line}") from None


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        seen: set[str] = set()
        for key, _ in pairs:
            if key in seen:
                raise ValueError(f"the key {key[:120]!r} is there twice in one object")
            seen.add(key)
    return found
