"""Compares counts with budgets.json. As a program (`make budgets`), it counts every path and rewrites that file."""

from __future__ import annotations

import json
import platform
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

from abi.binding import library_folder
from counts import counter
from counts.counter import ALLOCATIONS, EACH_SYSTEM_CALL, INSTRUCTIONS, PATHS, SYSTEM_CALLS, Counts, HotPath, Rig

FILE = Path(__file__).with_name("budgets.json")
REMEDY = f"If the change is meant, run `make budgets` and commit tests/counts/{FILE.name}."
# How far a count may lie from its budget, to either side. All other counts are exact.
MARGINS_OF_A_CALL = {INSTRUCTIONS: 0.02}
MARGINS_OF_CREATION = {INSTRUCTIONS: 0.05, ALLOCATIONS: 0.03}


def read() -> dict[str, Any]:
    return json.loads(FILE.read_text())


def toolchain(libraries: Path) -> str:
    """Name the architecture and the compiler, to which the budgets belong."""
    found = re.findall(rb"(GCC|clang)(?:: \([^)]*\)| version) (\d+)", (libraries / "libtheseus.so.0").read_bytes())
    return ", ".join([platform.machine(), *sorted({b" ".join(each).decode() for each in found})])


def differences(path: HotPath, budget: Counts, counts: Counts) -> list[str]:
    """Return a line for each count that has left its budget. One that fell would let later growth pass unseen."""
    margins = MARGINS_OF_CREATION if path.is_creation else MARGINS_OF_A_CALL
    changes = {name: (budget.get(name, 0), counts.get(name, 0)) for name in sorted(budget | counts)}
    changed = {
        name: f"{'grew' if new > old else 'fell'} from {old:.10g} to {new:.10g}"
        for name, (old, new) in changes.items()
        if abs(new - old) > old * margins.get(name, 0)
    }
    each = {name: changed.pop(name) for name in list(changed) if name.startswith(EACH_SYSTEM_CALL)}
    notes = {name: f" (the margin is {margin:.0%})" for name, margin in margins.items()}
    notes[SYSTEM_CALLS] = "".join(f"; {name.removeprefix(EACH_SYSTEM_CALL)} {how}" for name, how in each.items())
    return [f"{name} {how}{notes.get(name, '')}" for name, how in changed.items()]


def main() -> None:
    libraries = library_folder()
    if missing := "the built library" if libraries is None else counter.lacking():
        sys.exit(f"counting needs {missing}")
    before = read()["paths"]
    with tempfile.TemporaryDirectory() as folder:
        rig = Rig(libraries, Path(folder))
        paths = {name: rig.count(path) for name, path in PATHS.items()}
    for name, counts in paths.items():
        print(f"{name}:", *differences(PATHS[name], before.get(name, {}), counts) or ["within its budget"], sep="\n  ")
    text = json.dumps({"toolchain": toolchain(libraries), "paths": paths}, indent=2, sort_keys=True)
    FILE.write_text(re.sub(r"\.0\b", "", text) + "\n")


if __name__ == "__main__":
    main()
