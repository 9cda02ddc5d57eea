"""The Python reference, from the signatures and docstrings of the public modules."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from importlib import import_module
from importlib.resources import files
from types import ModuleType
from typing import Any, get_origin

from generator.markdown import code, page

#: For each package, the submodules that programs import besides the package itself.
PUBLIC_MODULES = {
    "theseus_py": ("anytime", "context", "device", "errors", "launch", "testbed", "torch"),
    "resccl": ("fabric", "formats", "synthesis", "synth", "examples.hm"),
    "leveller": ("sim", "sim.optimum"),
    "hermod": ("torch", "graph.build", "graph.builtin", "graph.model", "sim"),
    "flowsim": (),
}


def public_names(module: ModuleType) -> list[str]:
    """Return `__all__`, or else the functions and classes that the module defines."""
    own = (name for name, value in vars(module).items() if getattr(value, "__module__", None) == module.__name__)
    return list(getattr(module, "__all__", [name for name in own if not name.startswith("_")]))


def prose(docstring: str | None) -> str:
    """Return a docstring as Markdown. A paragraph that starts with `name: meaning` becomes a list."""
    text = re.sub(r":\w+:(?=`)", "", inspect.cleandoc(docstring or "")).replace("``", "`")
    first, *rest = text.split("\n\n")
    item = re.compile(r"^(\w+(?:, \w+)*): ", re.MULTILINE)
    return "\n\n".join([first, *(item.sub(r"- `\1`: ", each) if item.match(each) else each for each in rest)])


def signature(function: ast.FunctionDef, name: str) -> str:
    """Return a function's signature as a caller writes it, without `self` or `cls`."""
    result = f" -> {ast.unparse(function.returns)}" if function.returns and function.name != "__init__" else ""
    if any(ast.unparse(each).endswith("property") for each in function.decorator_list):
        return name + result.replace(" ->", ":", 1)
    parameters = re.sub(r"^(self|cls)\b(, )?", "", ast.unparse(function.args))
    return "\n    ".join(textwrap.wrap(f"{name}({parameters}){result}".replace(": ", ":\0"), 116)).replace("\0", " ")


def describe_class(definition: ast.ClassDef) -> Iterator[str]:
    """Yield a class's docstring, its fields or enumerators, and its public methods."""
    bases = ", ".join(map(ast.unparse, definition.bases))
    fields = [ast.unparse(each) for each in definition.body if isinstance(each, (ast.Assign, ast.AnnAssign))]
    lines = [
        f"class {definition.name}" + (bases and f"({bases})"),
        *(f"    {each}" for each in fields if each[0] != "_"),
    ]
    yield from (code("text", "\n".join(lines)), prose(ast.get_docstring(definition)))
    for method in definition.body:
        if isinstance(method, ast.FunctionDef) and (method.name == "__init__" or not method.name.startswith("_")):
            name = f"{definition.name}.{method.name}".removesuffix(".__init__")
            yield from (code("text", signature(method, name)), prose(ast.get_docstring(method)))


def definition_of(value: Any, package: str) -> ast.stmt:
    """Return the definition of a class or function. One that is written in C++ comes from the package's stub file."""
    try:
        return ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]
    except (OSError, TypeError):
        stubs = ast.parse((files(package) / "_core.pyi").read_text())
        return next(each for each in stubs.body if getattr(each, "name", None) == value.__name__)


def describe(name: str, value: Any, package: str) -> Iterator[str]:
    """Yield the paragraphs for one public name."""
    yield f"### {name}"
    if get_origin(value) is not None:
        yield code("text", f"{name} = {value}")
    elif not (inspect.isclass(value) or inspect.isroutine(value)):
        yield f"A constant of type `{type(value).__name__}`."
    elif isinstance(definition := definition_of(value, package), ast.ClassDef):
        yield from describe_class(definition)
    elif isinstance(definition, ast.FunctionDef):
        yield from (code("text", signature(definition, name)), prose(ast.get_docstring(definition)))


def python_page(package: str) -> str:
    """Return docs/reference/python/PACKAGE.md."""
    parts = []
    for module in map(import_module, [package, *(f"{package}.{name}" for name in PUBLIC_MODULES[package])]):
        parts += [f"## {module.__name__}", prose(module.__doc__)]
        for name in public_names(module):
            parts += describe(name, getattr(module, name), package)
    return page(f"Python API: {package}", f"the docstrings of {package}", *parts)
