"""The command reference, from the option definitions of the four commands."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import typer.main

from generator.markdown import page, table

PACKAGES = ("theseus_py", "resccl", "leveller", "hermod")


def parameter_row(parameter: Any) -> list[str]:
    """Return the spellings, default and help text of an option or argument."""
    is_option = parameter.param_type_name == "option"
    names = ", ".join([*parameter.opts, *parameter.secondary_opts]) if is_option else ""
    usage = f"{names} {parameter.metavar or ''}".strip() or parameter.name.upper()
    default = parameter.default
    shown = "" if default is None or default is False or default == "" else "on" if default is True else f"`{default}`"
    return [f"`{usage}`", "required" if parameter.required else shown, " ".join((parameter.help or "").split())]


def describe(path: str, command: Any) -> Iterator[str]:
    """Yield the paragraphs for a command and its subcommands."""
    yield f"{'###' if ' ' in path else '##'} {path}"
    yield inspect.cleandoc(command.help or "")
    if rows := [parameter_row(parameter) for parameter in command.params if not parameter.hidden]:
        yield table(["argument", "default", "meaning"], rows)
    for name, subcommand in getattr(command, "commands", {}).items():
        if not subcommand.hidden:
            yield from describe(f"{path} {name}", subcommand)


def commands_page() -> str:
    """Return docs/reference/commands.md."""
    apps = [import_module(f"{package}.cli").app for package in PACKAGES]
    return page(
        "Commands",
        "the cli folders of " + ", ".join(PACKAGES),
        "Every command accepts `--help`. The exit status is 0 on success, 1 on failure, 2 for invalid arguments or\n"
        "input, 3 if `theseus diagnose` has findings, and 130 after an interrupt.",
        *(part for app in apps for part in describe(app.info.name, typer.main.get_command(app))),
    )
