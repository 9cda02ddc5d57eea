"""The process of one part. Its arguments are MODULE, FUNCTION, and that function's arguments as JSON."""

from __future__ import annotations

import importlib
import json
import os
import sys
from collections.abc import Callable
from functools import cache
from typing import NamedTuple

from theseus_common.supervisor import exit_with_parent
from theseus_py.check.row import BAD, Row, shorten
from theseus_py.check.runner import READY, ROWS_VARIABLE

_LONGEST_ERROR = 400


class Meeting(NamedTuple):
    """What a part needs to join its group's communicator."""

    unique_id: bytes
    ranks: int
    rank: int


@cache
def _descriptor() -> int:
    return int(os.environ.pop(ROWS_VARIABLE, "1"))


def _write(line: str) -> None:
    data = f"{line}\n".encode()
    while data:
        data = data[os.write(_descriptor(), data) :]


def meet(create: Callable[[], bytes] = bytes) -> Meeting:
    """Waits until all parts of this step are ready, on every host. The group's first makes the id with `create`."""
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    _write(READY + (create().hex() if rank == 0 else ""))
    return Meeting(bytes.fromhex(sys.stdin.readline()), ranks, rank)


def main() -> None:
    """Writes the rows of the part as they come; an exception becomes the last one."""
    exit_with_parent()  # a part may run inside another part, which may be killed
    module, function, arguments = sys.argv[1:4]
    _descriptor()
    try:
        for row in getattr(importlib.import_module(module), function)(**json.loads(arguments)):
            _write(row.to_line())
    except Exception as error:
        note = shorten(f"{type(error).__name__}: {error}", _LONGEST_ERROR)
        _write(Row(module.rpartition(".")[2], function, BAD, note=note).to_line())
    sys.stdout.flush()
    # Not through the interpreter's end: a driver that crashed may hang there.
    os._exit(0)
