"""One instruction of PTX as a statement of C++, in the words of machine.h.

Knows what NVRTC makes of our kernels. Any other instruction or modifier is refused, never guessed.
"""

from __future__ import annotations

import re

INTEGERS = {
    f"{kind}{bits}": f"{'int' if kind == 's' else 'uint'}{bits}_t" for kind in "bsu" for bits in (8, 16, 32, 64)
} | {"pred": "bool"}
FLOATS = ("f16", "bf16", "f32", "f64")

# {0}, {1}, ...: the sources as values of the instruction's type; {raw[i]}: as they are, where they have another.
OF_INTEGERS = {
    "mov": "{0}",
    "add": "Word({0}) + {1}",
    "sub": "Word({0}) - {1}",
    "neg": "-Word({0})",
    "mul.lo": "Word({0}) * {1}",
    "mad.lo": "Word({0}) * {1} + {2}",
    "div": "{0} / {1}",
    "rem": "{0} % {1}",
    "min": "{0} < {1} ? {0} : {1}",
    "max": "{0} > {1} ? {0} : {1}",
    "and": "{0} & {1}",
    "or": "{0} | {1}",
    "xor": "{0} ^ {1}",
    "not": "{0} ^ {type}(-1)",
    "shl": "uint32_t({raw[1]}) < 64 ? Word({0}) << uint32_t({raw[1]}) : 0",
    "shr": "__int128({0}) >> (uint32_t({raw[1]}) < 64 ? uint32_t({raw[1]}) : 64)",
    "bfe": "extract({0}, {1} & 255, {2} & 255)",
    "bfi": "insert({0}, {1}, {2} & 255, {3} & 255)",
    "prmt": "permute({0}, {1}, {2})",
    "selp": "{raw[2]} ? {0} : {1}",
    "setp.eq": "{0} == {1}",
    "setp.ne": "{0} != {1}",
    "setp.lt": "{0} < {1}",
    "setp.le": "{0} <= {1}",
    "setp.gt": "{0} > {1}",
    "setp.ge": "{0} >= {1}",
    "cvta.param": "{0}",
    "cvta.global": "{0}",
    "cvta.to.global": "global({0}, 1)",
    "cvta.shared": "shared_start + {0}",
    "cvta.to.shared": "{0} - shared_start",
    "atom.acq_rel.gpu.global.add": "__atomic_fetch_add(({type}*)global({raw[0]}, sizeof({0})), {1}, __ATOMIC_ACQ_REL)",
}
OF_FLOATS = {
    "add.rn": "{0} + {1}",
    "mul.rn": "{0} * {1}",
    "fma.rn": "__builtin_fma({0}, {1}, {2})",
    "max": "larger({0}, {1})",
    "min": "smaller({0}, {1})",
}
WHOLE = {
    "ret": "return;",
    "bra": "goto {0};",
    "bra.uni": "goto {0};",
    "bar.sync": "THESEUS_BARRIER({0}, blockDim.x);",
    "setp.nan.f64": "{0} = __builtin_isunordered(f64::value({1}), f64::value({2}));",
}
ACCESS = re.compile(
    r"(?P<way>ld|st)(\.(?P<order>relaxed|acquire|release)\.(cta|gpu|sys))?(\.(?P<space>global|shared)|\.param)?(\.v[24])?"
)
# THESEUS_PAUSE leaves nothing in PTX; but whoever waits looks at the abort flag now and then, by this instruction.
WAITS = "ld.relaxed.sys.global.u32"


class UnknownPtx(Exception):
    """The translation does not know this piece of PTX: add it to the tables here."""


def statement(opcode: str, operands: list[str]) -> str:
    """Return what an instruction does. Operands are expressions of C++, or vectors of such in braces."""
    if opcode in WHOLE:
        return WHOLE[opcode].format(*operands)
    operation, _, type_ = opcode.rpartition(".")
    if (access := ACCESS.fullmatch(operation)) and type_ in INTEGERS:
        return ("THESEUS_PAUSE(); " if opcode == WAITS else "") + _access(access, type_, operands)
    if operation == "mov" and "{" in "".join(operands):
        return _repack(int(type_[1:]), *map(_elements, operands))
    result = _result(operation, type_, operands[1:])
    return f"{operands[0]} = {result};"


def _elements(operand: str) -> list[str]:
    return [element.strip() for element in operand.strip("{}").split(",")]


def _result(operation: str, type_: str, sources: list[str]) -> str:
    target = re.sub(r"^cvt(\.rn)?\.", "", operation)
    if integer := INTEGERS.get(type_):
        values = [f"{integer}({source})" for source in sources]
        if operation in OF_INTEGERS:
            return f"{integer}({OF_INTEGERS[operation].format(*values, raw=sources, type=integer)})"
        if operation == "mul.wide":
            return f"Word({values[0]}) * Word({values[1]})"
        if target in INTEGERS:
            return f"{INTEGERS[target]}({values[0]})"
    if type_ in FLOATS and target in FLOATS:
        return f"{target}::code({type_}::value({sources[0]}))"
    if (format_ := type_.removesuffix("x2")) in FLOATS and operation in OF_FLOATS:
        lanes = []
        for shift in (0,) if format_ == type_ else (0, 16):
            values = [f"{format_}::value({source} >> {shift})" for source in sources]
            lanes.append(f"{format_}::code({OF_FLOATS[operation].format(*values)}) << {shift}")
        return " | ".join(lanes)
    raise UnknownPtx(f"{operation}.{type_}")


def _access(access: re.Match[str], type_: str, operands: list[str]) -> str:
    """A vector is aligned as a whole, and atomic element by element."""
    loads = access["way"] == "ld"
    data, address = operands if loads else reversed(operands)
    elements = _elements(data)
    if access["order"] is None:
        each = "{0} = at[{1}];" if loads else "at[{1}] = {0};"
    else:
        each = "{0} = __atomic_load_n(at + {1}, {2});" if loads else "__atomic_store_n(at + {1}, {0}, {2});"
    moves = [each.format(element, i, f"__ATOMIC_{access['order']}".upper()) for i, element in enumerate(elements)]
    place = f"{access['space'] or 'generic'}({address}, {len(elements) * int(type_[1:]) // 8})"
    return f"{{ auto* at = ({INTEGERS[type_]}*){place}; {' '.join(moves)} }}"


def _repack(bits: int, targets: list[str], sources: list[str]) -> str:
    """Several registers into one, or one into several: the first has the low bits."""
    width = bits // len(sources)
    whole = " | ".join(f"Word(uint{width}_t({source})) << {i * width}" for i, source in enumerate(sources))
    return " ".join(
        f"{target} = ({whole}) >> {i * bits // len(targets)};" for i, target in enumerate(targets) if target != "_"
    )
