"""A module of PTX as C++ for the emulator: registers become variables, branches gotos, parameters their addresses."""

from __future__ import annotations

import re
from collections.abc import Iterator

from device.ptx.instructions import UnknownPtx, statement

SPECIAL = {"%tid.x": "threadIdx.x", "%ntid.x": "blockDim.x", "%ctaid.x": "blockIdx.x", "%nctaid.x": "gridDim.x"}
VARIABLE = r"(?:\.align \d+ )?\.[bsu](?P<bits>\d+) (?P<name>\w+)(?:\[(?P<count>\d+)\])?"
FUNCTION = re.compile(r"\.(?P<kind>func|entry)\s+(?:\([^)]*\)\s*)?(?P<name>\w+)\s*\([^)]*\)[^;{]*\{")
PIECE = re.compile(r"\s*([{}]|\w+:|[^;]+;)")


def translate(ptx: str) -> str:
    """Return the text of a module for the emulator. Raises UnknownPtx."""
    ptx = re.sub(r"//.*", "", ptx)
    for name, word in SPECIAL.items():
        ptx = ptx.replace(name, word)
    ptx = ptx.replace("%", "reg_").replace("$", "_")
    head, shared = ['#include "machine.h"', "using namespace ptx;"], 0
    for variable in re.finditer(r"\.shared " + VARIABLE, ptx):
        head.append(f"constexpr Word {variable['name']} = {shared};")
        shared += (_bytes(variable) + 15) // 16 * 16
    head.append(f"struct Shared {{ char bytes[{max(shared, 1)}]; }};")
    bodies = []
    for function in FUNCTION.finditer(ptx):
        parameters = list(re.finditer(r"\.param " + VARIABLE, function[0]))  # a result is the first
        signature = f"static void run_{function['name']}({', '.join('Word ' + each['name'] for each in parameters)})"
        head.append(signature + ";")
        bodies += [signature, *_body(ptx, function.end() - 1)]
        if function["kind"] == "entry":
            bodies.append(_entry(function["name"], _bytes(parameters[0])))
    return "\n".join([*head, *bodies, ""])


def _bytes(variable: re.Match[str]) -> int:
    return int(variable["bits"]) // 8 * int(variable["count"] or 1)


def _entry(name: str, parameter_bytes: int) -> str:
    return f"""struct alignas(8) {name}_parameters {{ char bytes[{parameter_bytes}]; }};
THESEUS_KERNEL({name}, {name}_parameters, parameters) {{
  THESEUS_SHARED(Shared, memory);
  shared_start = Word(&memory);
  shared_bytes = sizeof memory;
  run_{name}(Word(&parameters));
}}"""


def _body(ptx: str, start: int) -> Iterator[str]:
    """From the brace at `start` to its match."""
    depth = 0
    for match in PIECE.finditer(ptx, start):
        piece = " ".join(match[1].split())
        depth += {"{": 1, "}": -1}.get(piece, 0)
        if piece.endswith(";"):
            yield (_directive if piece.startswith(".") else _instruction)(piece[:-1])
        else:
            yield piece.replace(":", ":;")
        if depth == 0:
            return


def _directive(text: str) -> str:
    if text.startswith((".pragma", ".shared")):
        return ""
    if variable := re.fullmatch(r"\.param " + VARIABLE, text):
        name = variable["name"]
        return f"alignas(16) char {name}_bytes[{_bytes(variable)}]; const Word {name} = Word({name}_bytes);"
    if registers := re.fullmatch(r"\.reg \.\w+ ([\w, ]+)(?:<(\d+)>)?", text):
        stem, count = registers.groups()
        names = [f"{stem}{i}" for i in range(int(count))] if count else stem.split(",")
        return f"Word {', '.join(f'{name} = kUnwritten' for name in names)};"
    raise UnknownPtx(text)


def _instruction(text: str) -> str:
    opcode, _, rest = text.partition(" ")
    if opcode.startswith("@"):
        return f"if ({opcode[1:]}) {{ {_instruction(rest)} }}"
    if opcode in ("call", "call.uni"):
        names = re.findall(r"\w+", rest)
        function = names.pop(1 if rest.startswith("(") else 0)
        return f"run_{function}({', '.join(names)});"
    return statement(opcode, [operand.strip("[] ") for operand in re.findall(r"\{[^}]*\}|[^, ][^,]*", rest)])
