"""`theseus attr`: the attributes that policies read."""

from __future__ import annotations

import contextlib
import difflib
import math
from typing import Annotated, Any

import typer
from rich.table import Table

from theseus_py.cli.console import Failure, out, say, warn
from theseus_py.cli.effect import WaitOption, await_effect
from theseus_py.cli.jobs import JobOption, agent_of

_MAX_SHOWN = 16

app = typer.Typer(name="attr", help="Attributes of a running job.", no_args_is_help=True)


def register(parent: typer.Typer) -> None:
    """Adds the command group."""
    app.command("new")(new)
    # Parse "-1" as a value, not as an option.
    app.command("set", context_settings={"ignore_unknown_options": True})(set_)
    app.command("list")(list_)
    parent.add_typer(app)


@app.callback()
def _group() -> None:
    """Attributes of a running job."""


def new(
    name: Annotated[str, typer.Argument(help="Name: letters, digits, . _ - :", metavar="NAME")],
    length: Annotated[
        int, typer.Option("--length", help="Number of elements; more than 1 makes an array.", min=1, max=(1 << 31) - 1)
    ] = 1,
    initial: Annotated[float, typer.Option("--initial", help="Initial value.")] = 0.0,
    hook: Annotated[
        str,
        typer.Option("--hook", help="exogenous, requests, agreements, seconds, smooth, hysteresis or dwell."),
    ] = "exogenous",
    source: Annotated[str, typer.Option("--source", help="Attribute that smooth, hysteresis and dwell follow.")] = "",
    first: Annotated[
        float, typer.Option("--first", help="Weight (smooth), low threshold (hysteresis) or seconds (dwell).")
    ] = 0.0,
    second: Annotated[float, typer.Option("--second", help="High mark (hysteresis).")] = 0.0,
    job: JobOption = "",
    wait: WaitOption = True,
) -> None:
    """Define an attribute."""
    fields = {"kind": "attribute", "name": name, "length": length, "initial": initial, "hook": hook}
    with agent_of(job) as agent:
        agent.append({**fields, "source": source, "first": first, "second": second})
        remark = await_effect(agent) if wait else ""
    say(f"attribute '{name}' is defined{remark}")


def set_(
    name: Annotated[str, typer.Argument(help="The attribute.", metavar="NAME")],
    values: Annotated[list[str], typer.Argument(help="VALUE, or INDEX=VALUE for elements.", metavar="VALUE...")],
    job: JobOption = "",
    wait: WaitOption = True,
) -> None:
    """Set an exogenous attribute, or elements of one. An unknown attribute is defined first."""
    if name.startswith("--"):
        raise Failure(f"No such option: {name}; see: theseus attr set --help", exit_code=2)
    elements = [parse_element(position, text) for position, text in enumerate(values)]
    with agent_of(job) as agent:
        known = {attribute["name"] for attribute in agent.status()["attributes"]}
        if name not in known:
            close = "".join(f"; did you mean '{each}'?" for each in difflib.get_close_matches(name, known, 1))
            warn(f"attribute '{name}' is new{close}")
            agent.append({"kind": "attribute", "name": name, "length": max(index for index, _ in elements) + 1})
        agent.append({"kind": "update", "name": name, "elements": elements})
        remark = await_effect(agent) if wait else ""
    say(f"{name} = {', '.join(values)}{remark}")


def parse_element(position: int, text: str) -> tuple[int, float]:
    """Parses "0.5" as the element at its position, and "3=0.5" as element 3. Raises Failure otherwise."""
    index, separator, value = text.rpartition("=")
    with contextlib.suppress(ValueError):
        element = (int(index) if separator else position, float(value))
        if 0 <= element[0] < 1 << 31 and math.isfinite(element[1]):
            return element
    raise Failure(
        f"invalid value '{text}': expected a finite number, or INDEX=NUMBER with an index from 0", exit_code=2
    )


def list_(job: JobOption = "") -> None:
    """List attributes with their newest values."""
    with agent_of(job) as agent:
        out.print(table_of(agent.status()["attributes"]))


def table_of(attributes: list[dict[str, Any]]) -> Table:
    """Attributes as a table."""
    table = Table("id", "name", "hook", "version", "value")
    for each in attributes:
        follows = f" of {each['source']}" if each["source"] else ""
        value = value_of(each["values"]) if each["hook"] == "exogenous" else "each communicator's own"
        table.add_row(str(each["id"]), each["name"], each["hook"] + follows, str(each["version"]), value)
    return table


def value_of(values: list[float]) -> str:
    """A number, or an array with its middle left out where it is long."""
    texts = [f"{value:g}" for value in values]
    if len(texts) == 1:
        return texts[0]
    if len(texts) > _MAX_SHOWN:
        texts = [*texts[:8], f"... {len(texts) - 12} more ...", *texts[-4:]]
    return f"[{', '.join(texts)}]"
