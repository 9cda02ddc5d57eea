"""Changes the class of many idle RDMA connections at once: the real shim and agent, on the tests' libibverbs."""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from leveller.jobs import theseus
from leveller.jobs.pairs import QueuePairs

__all__ = ["Change", "change_idle_pairs"]

_PATIENCE = 60.0
_OWN_CLASS = 63
_GATHER_SECONDS = 0.05


class Change(NamedTuple):
    """From the request until both ends of all connections have the class, and the messages between the ends."""

    seconds: float
    messages: int


class _Counting(QueuePairs):
    def __init__(self) -> None:
        super().__init__(lambda: None, lambda *_: None)
        self.messages = 0

    def deliver(self, message: bytes) -> None:
        self.messages += 1
        super().deliver(message)

    def have(self, count: int, dscp: int) -> bool:
        """Whether there are so many pairs with this DSCP. Flows do not tell, as pairs may share one."""
        return sum(pair.effective == dscp for pair in self._pairs.values()) == count


def change_idle_pairs(build: Path, shim: Path, connections: int, turns: int) -> list[Change]:
    """Changes all classes `turns` times. FileNotFoundError: the test programs are not in `build`."""
    program = build / "tests" / "verbs_linked"
    if not (program.exists() and shim.exists()):
        raise FileNotFoundError(f"{program.name} or {shim.name} is not built: run `make build tests-build`")
    name = f"leveller-pairs-{secrets.token_hex(8)}"
    environment = {
        "LD_PRELOAD": str(shim),
        "LD_LIBRARY_PATH": str(build / "tests" / "verbs"),
        "LEVELLER_SOCKET": name,
        "THESEUS_IB_CLASSES": "0,32,64,96,128,160",
        "VERBS_IDLE": str(connections),
    }
    with ExitStack() as stack, patch.object(theseus, "NAME", "\0" + name):
        for number in "01":
            process = subprocess.Popen(program, env={**environment, "VERBS_PROCESS": number}, stdin=subprocess.PIPE)
            stack.enter_context(process)
        return asyncio.run(asyncio.wait_for(_change(2 * connections, turns), _PATIENCE))


async def _change(count: int, turns: int) -> list[Change]:
    pairs = _Counting()
    jobs = theseus.TheseusJobs(lambda *_: None, pairs)
    await jobs.listen()
    changes = []
    try:
        while not pairs.have(count, _OWN_CLASS):
            await asyncio.sleep(_GATHER_SECONDS)
        for turn in range(turns):
            dscp, pairs.messages, begin = 8 * (turn % 5 + 1), 0, time.perf_counter()
            pairs.apply(dict.fromkeys(pairs.flows, dscp))
            while not pairs.have(count, dscp):
                await asyncio.sleep(_GATHER_SECONDS)
            changes.append(Change(time.perf_counter() - begin, pairs.messages))
    finally:
        jobs.close()
    return changes
