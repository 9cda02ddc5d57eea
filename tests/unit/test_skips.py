"""Every skip, in Python and in C++, names a remedy: `cause: install ...`, or `pip install`, `run`, `set` or `use`.

The check reads the sources, so it also covers the skips that do not occur on this machine.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
REMEDY = re.compile(r": (install|pip install|run|set|use) \S")


def python_skips(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the source text of the reason of each skip."""
    for node in ast.walk(ast.parse(source)):
        call = node if isinstance(node, ast.Call) else None
        name = ast.unparse(call.func) if call else ""
        if call and re.fullmatch(r"pytest\.(skip|importorskip|mark\.skip|mark\.skipif)", name):
            reasons = [each.value for each in call.keywords if each.arg == "reason"]
            yield call.lineno, " ".join(map(ast.unparse, reasons or (call.args if name.endswith(".skip") else [])))
        for decorator in getattr(node, "decorator_list", ()):
            if ast.unparse(decorator) == "pytest.mark.skip":
                yield decorator.lineno, ""


def cpp_skips(source: str) -> Iterator[tuple[int, str]]:
    for found in re.finditer(r'GTEST_SKIP\(\)((?:"[^"]*"|[^;#])*)', source):
        yield source.count("\n", 0, found.start()) + 1, found[1]


def without_remedy(source: str, suffix: str) -> list[int]:
    skips = python_skips(source) if suffix == ".py" else cpp_skips(source)
    return [line for line, reason in skips if not REMEDY.search(reason)]


def test_every_skip_names_a_remedy() -> None:
    sources = {file: file.read_text() for file in TESTS.rglob("*") if file.suffix in (".py", ".cc", ".h")}
    sources = {file: text for file, text in sources.items() if "skip" in text.lower()}
    assert len(sources) > 20
    assert [f"{file}:{line}" for file, text in sources.items() for line in without_remedy(text, file.suffix)] == []


@pytest.mark.parametrize(
    ("suffix", "source"),
    [
        (".py", "pytest.importorskip('torch')"),
        (".py", "pytest.skip(reason)"),
        (".py", "pytest.mark.skipif(True, reason='needs root')"),
        (".py", "@pytest.mark.skip\ndef test(): ..."),
        (".cc", 'GTEST_SKIP(); log("x: run y");'),
        (".cc", 'GTEST_SKIP() << "no GPU";'),
    ],
)
def test_a_skip_without_a_remedy_is_found(suffix: str, source: str) -> None:
    assert without_remedy(source, suffix) == [1]
