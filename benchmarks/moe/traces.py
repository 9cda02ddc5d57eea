"""Reads recorded loads of mixture-of-experts layers from a CSV file.

A row has the tokens of one rank or one expert in one sample: a column `rank` or `expert`, and a column `tokens` or
`token_num`. All other columns together name the sample, for example by model, layer and iteration. All samples
of a file have the same ranks or experts.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from theseus_common.files import decode_text, naming, read_limited

_MAX_BYTES = 64 << 20
_OWNERS = ("rank", "expert")
_COUNTS = ("tokens", "token_num")
_SEPARATORS = ",;\t|"
# A dot before exactly three digits may separate thousands, so it is not taken for a decimal point.
_WHOLE_NUMBER = re.compile(r"\+?([0-9]{1,18})(?:\.0{1,2})?")


@dataclass(frozen=True)
class Sample:
    """The tokens of each rank, or of each expert, in one layer at one time."""

    name: str
    owner: str
    tokens: tuple[int, ...]


@dataclass(frozen=True)
class _Header:
    line: int
    separator: str
    names: list[str]
    owner: int
    count: int


def read_trace(file: Path) -> list[Sample]:
    """Returns the samples in the order of the file. Raises OSError, or ValueError that names the file and the line."""
    with naming(file):
        lines = io.StringIO(decode_text(read_limited(file, _MAX_BYTES)), newline=None).readlines()
        header = _find_header(lines)
        owner = header.names[header.owner]
        found: dict[tuple[str, ...], dict[int, int]] = {}
        first_line: dict[tuple[str, ...], int] = {}
        for line, cells in _rows(lines, header):
            index, count = (_number(cells[at], header.names[at], line) for at in (header.owner, header.count))
            key = tuple(
                f"{name} {cell}"
                for at, (name, cell) in enumerate(zip(header.names, cells, strict=True))
                if name and at not in (header.owner, header.count)
            )
            if index in found.setdefault(key, {}):
                raise ValueError(f"line {line}: {owner} {index} is there twice in {_name(key)}: remove one of the rows")
            found[key][index] = count
            first_line.setdefault(key, line)
        if not found:
            raise ValueError(f"there are no rows below the header in line {header.line}")
        for key, tokens in found.items():
            if len(tokens) == 1:
                raise ValueError(
                    f"line {first_line[key]} is the only row of {_name(key)!r}: correct it if it is misspelt, "
                    "and remove totals and any column that differs in every row"
                )
        size = max(map(len, found.values()))
        return [_sample(_name(key), owner, tokens, size) for key, tokens in found.items()]


def _name(key: tuple[str, ...]) -> str:
    return ", ".join(key) or "the only sample"


def _find_header(lines: list[str]) -> _Header:
    """The header is the first line with both columns; titles and comments may precede it."""
    for number, line in enumerate(lines[:50], 1):
        for separator in _SEPARATORS:
            names = [re.sub(r"[\s-]+", "_", cell.strip().strip('"').lower()) for cell in line.split(separator)]
            owners, counts = ([at for at, name in enumerate(names) if name in kind] for kind in (_OWNERS, _COUNTS))
            if len(owners) == len(counts) == 1:
                return _Header(number, separator, names, owners[0], counts[0])
    raise ValueError(
        "no header found: expected a line with exactly one column 'rank' or 'expert', "
        "and exactly one column 'tokens' or 'token_num'"
    )


def _rows(lines: list[str], header: _Header) -> Iterator[tuple[int, list[str]]]:
    reader = csv.reader(lines[header.line :], delimiter=header.separator, skipinitialspace=True)
    width = len(header.names)
    try:
        for row in reader:
            line, cells = header.line + reader.line_num, [cell.strip() for cell in row]
            if not any(cells) or cells[0].startswith("#"):
                continue
            if any(cells[width:]) or any(header.names[len(cells) :]):
                raise ValueError(f"line {line} has {len(cells)} fields, but the header has {width}")
            yield line, (cells + [""] * width)[:width]
    except csv.Error as error:
        raise ValueError(f"line {header.line + reader.line_num} is not valid CSV: {error}") from None


def _number(text: str, column: str, line: int) -> int:
    if (match := _WHOLE_NUMBER.fullmatch(text)) is None:
        raise ValueError(f"line {line}: invalid {column} {text[:40]!r}: expected digits only, e.g. 0 or 78790")
    return int(match[1])


def _sample(name: str, owner: str, tokens: dict[int, int], size: int) -> Sample:
    if (missing := next((index for index in range(size) if index not in tokens), None)) is not None:
        raise ValueError(f"{name} has no row for {owner} {missing}: all samples need rows for {owner}s 0 to {size - 1}")
    if not any(tokens.values()):
        raise ValueError(f"{name} has no tokens: remove its rows")
    return Sample(name, owner, tuple(tokens[index] for index in range(len(tokens))))
