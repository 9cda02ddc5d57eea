"""JSON of other tools, and fields that name themselves when they are wrong."""

from __future__ import annotations

from typing import Any

from resccl.formats.common import FormatError, shortened
from theseus_common.files import decode_text, naming, parse_json


def read_json(data: bytes, name: str) -> Any:
    """The value of the JSON document `data`; `name` stands for it in messages. FormatError: why it is none."""
    with naming(name, FormatError):
        return parse_json(decode_text(data))


class Fields:
    """An object of a JSON document; `where` is its place there, in messages."""

    def __init__(self, value: Any, where: str) -> None:
        if not isinstance(value, dict):
            raise FormatError(f"{where} is no object")
        self.value = value
        self.where = where

    def _get(self, key: str, default: Any) -> Any:
        """Refuses a key that differs in letter case alone: its value would give way to the default in silence."""
        if key in self.value:
            return self.value[key]
        for other in self.value:
            if other.lower() == key:
                raise FormatError(f"{self.where}: the key {shortened(other)!r} must be written '{key}'")
        return default

    def integer(self, key: str, low: int, high: int, default: int | None = None) -> int:
        """A whole number between `low` and `high`; without a default it must be there."""
        value = self._get(key, default)
        if value is None:
            raise FormatError(f"{self.where} has no '{key}'")
        if isinstance(value, bool) or not isinstance(value, int):
            raise FormatError(f"{self.where}: '{key}' is no whole number")
        if not low <= value <= high:
            raise FormatError(f"{self.where}: '{key}' is {shortened(str(value), 40)}, not between {low} and {high}")
        return value

    def text(self, key: str, default: str | None = None) -> str:
        value = self._get(key, default)
        if value is None:
            raise FormatError(f"{self.where} has no '{key}'")
        if not isinstance(value, str):
            raise FormatError(f"{self.where}: '{key}' is no text")
        return value

    def flag(self, key: str, default: bool) -> bool:
        value = self._get(key, default)
        if not isinstance(value, bool):
            raise FormatError(f"{self.where}: '{key}' is neither true nor false")
        return value

    def items(self, key: str) -> list[Any]:
        """A list; empty where it is not there."""
        value = self._get(key, [])
        if not isinstance(value, list):
            raise FormatError(f"{self.where}: '{key}' is no list")
        return value

    def objects(self, key: str) -> list[Fields]:
        return [Fields(item, f"{self.where}, {key}[{n}]") for n, item in enumerate(self.items(key))]

    def integers(self, key: str, low: int, high: int) -> list[int]:
        values = self.items(key)
        for value in values:
            if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
                raise FormatError(f"{self.where}: '{key}' holds {shortened(repr(value), 40)}, not {low} to {high}")
        return values
