"""LEVELLER's controller and agent beside jobs on Soft-RoCE. The hosts share a network namespace, and so one agent."""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from benchmarks.healing.nic_job import JobError
from leveller.cli.console import Failure
from leveller.cli.options import ask

# A site's table, and the class of other traffic. No class has the DSCP that its priority has over TCP.
SITE = {"THESEUS_IB_CLASSES": "32,64,96,128,160,192", "NCCL_IB_TC": "224"}
DSCP_OF_LEVEL = (8, 16, 24, 32, 40, 48)
OWN_DSCP = 56
_ADDRESS = "127.0.0.1:7400"
_PATIENCE = 300.0
# From the controller's decision until the ranks have connected a queue pair of the new class.
_SETTLE_SECONDS = 3.0


@contextmanager
def leveller() -> Iterator[Callable[[str], int]]:
    """Gives a function that waits until a job's RDMA flows have one level, and returns that."""
    with tempfile.NamedTemporaryFile("w") as secret, ExitStack() as stack:
        secret.write(secrets.token_hex(32))
        secret.flush()
        controller = ["controller", "--listen", _ADDRESS, "--no-profile"]
        for arguments in (controller, ["agent", "--controller", _ADDRESS, "--no-probe"]):
            command = [sys.executable, "-m", "leveller", *arguments, "--secret", secret.name]
            stack.callback(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).terminate)
        yield lambda job: _level_of(job, Path(secret.name))


def _level_of(job: str, secret: Path) -> int:
    deadline, before = time.monotonic() + _PATIENCE, set[int]()
    while time.monotonic() < deadline:
        time.sleep(_SETTLE_SECONDS)
        with suppress(Failure):  # the controller or the job is not there yet
            flows = asyncio.run(ask(_ADDRESS, secret, "explain", job))["flows"]
            levels = {flow["level"] for flow in flows if flow["flow"].startswith("udp")}
            if len(levels) == 1 and levels == before:
                return int(levels.pop())
            before = levels
    raise JobError(f"LEVELLER gives the RDMA flows of {job} no level")
