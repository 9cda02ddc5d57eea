"""No import cycles. Unlike import-linter's contract, this also covers a package and its own modules."""

from __future__ import annotations

import ast
from collections.abc import Collection
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


def imports_of(file: Path, modules: Collection[str]) -> set[str]:
    """Returns the modules that a file imports anywhere: at the top, in a function, or for types only."""
    found = set()
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{file} has a relative import"
            names = [f"{node.module}.{alias.name}" for alias in node.names if alias.name != "_core"]
            found |= {name if name in modules else node.module for name in names}
    return found & set(modules)


def check(folder: Path) -> None:
    files = {
        ".".join(file.relative_to(folder.parent).with_suffix("").parts).removesuffix(".__init__"): file
        for file in folder.rglob("*.py")
    }
    assert files
    TopologicalSorter({name: imports_of(file, files) for name, file in files.items()}).prepare()


@pytest.mark.parametrize(
    "package", ["theseus_py", "resccl", "leveller", "hermod", "flowsim", "theseus_common", "benchmarks"]
)
def test_package_has_no_import_cycle(package: str) -> None:
    check(ROOT / package)


def test_late_import_of_the_parent_package_is_a_cycle(tmp_path: Path) -> None:
    (tmp_path / "top").mkdir()
    (tmp_path / "top" / "__init__.py").write_text("from top import child")
    (tmp_path / "top" / "child.py").write_text("def late():\n    from top import name")
    with pytest.raises(CycleError):
        check(tmp_path / "top")
