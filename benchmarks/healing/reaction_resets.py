"""The part of reaction.py that resets connections."""

from __future__ import annotations

import itertools
import random
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

import theseus_py
from benchmarks.healing.nic_job import JobError
from theseus_common.supervisor import RankFailed, python_command
from theseus_py.testbed import Testbed
from theseus_py.testbed.job import Job

_ELEMENTS = 1024
_TIMEOUT_SECONDS = 60.0


def pauses_after_resets(runs: int, nics: int) -> list[float]:
    """Resets all data connections of one of two hosts, and returns the longest call of each reset in seconds.

    No call completes without new bytes in both directions, so that bounds the time to the next delivered byte. Raises
    JobError.
    """
    chance, windows, calls = random.Random(1), [], list[str]()
    with tempfile.TemporaryDirectory() as folder, Testbed(hosts=2, nics=nics) as bed:
        command = python_command("benchmarks.healing.reaction_resets", folder)
        job = bed.launch(command, environment={"THESEUS_AGENT": "off"}, on_line=lambda _, line: calls.append(line))
        for run in range(runs):
            _await_calls(job, calls)
            time.sleep(chance.uniform(0.3, 0.6))
            began = time.monotonic()
            _reset(bed, run % 2)
            _await_calls(job, calls)
            windows.append((began, time.monotonic()))
        Path(folder, "stop").touch()
        try:
            job.wait(_TIMEOUT_SECONDS)
        except RankFailed as error:
            raise JobError(str(error)) from error
        ends = np.load(Path(folder, "ends.npy"))
    return [float(np.diff(ends)[(ends[1:] > began) & (ends[:-1] < ended)].max()) for began, ended in windows]


def _reset(bed: Testbed, host: int) -> None:
    sources = " or ".join(f"src {bed.shape.address(host, nic)}" for nic in range(bed.shape.nics))
    with tempfile.TemporaryFile("w+") as closed:
        bed.start(host, ["ss", "-HKt", f"( {sources} )"], stdout=closed.fileno()).wait(_TIMEOUT_SECONDS)
        closed.seek(0)
        if not closed.read():
            raise JobError("ss -K resets no connection: use a kernel with CONFIG_INET_DIAG_DESTROY, or --resets 0")


def _await_calls(job: Job, calls: list[str]) -> None:
    """Returns after calls that began later than this did."""
    job.pump(0)
    wanted, deadline = calls.count("calls") + 2, time.monotonic() + _TIMEOUT_SECONDS
    while calls.count("calls") < wanted:
        if time.monotonic() > deadline or not job.running():
            raise JobError(f"the job with resets has stopped: {[line for line in calls if line != 'calls']}")
        job.pump(0.1)


def main() -> None:
    """One rank. Its argument: the folder for the file "stop", and for the times at which rank 0 ends its calls."""
    folder = Path(sys.argv[1])
    data, ends = np.zeros(_ELEMENTS, np.int64), []
    with theseus_py.Communicator.from_env() as communicator:
        for call in itertools.count():
            data[0], data[1:] = (folder / "stop").exists(), call
            communicator.all_reduce(data)
            ends.append(time.monotonic())
            if (data[1:] != 2 * call).any():
                sys.exit(f"wrong sums in call {call}")
            if data[0]:
                break
            if communicator.rank == 0 and call % 10 == 0:
                print("calls", flush=True)
        if communicator.rank == 0:
            np.save(folder / "ends.npy", ends)
