"""Attaches a synthesiser to a running job, which then gets better schedules as they are found.

    from theseus_py import anytime

    if rank == 0:
        anytime.attach(topology="cluster.toml")

Each schedule is published for trial: the ranks time it on the job's own requests, and keep it only where it is the
fastest. See docs/guides/synthesis.md.
"""

from __future__ import annotations

import os
import subprocess

from theseus_common.supervisor import python_command

__all__ = ["attach"]

_START_SECONDS = 120


def attach(
    topology: str | os.PathLike[str] | None = None,
    *,
    folder: str | os.PathLike[str] | None = None,
    collective: str | None = None,
    job: str = "",
    time_limit: float | None = None,
) -> subprocess.Popen[bytes]:
    """Starts `theseus anytime` in the background, and returns its process. Call it on one rank.

    `topology` is a file that describes the links, for our synthesiser. `folder` is where an outside solver drops its
    schedules. The process prints each change to the standard output, and ends with the job at the latest. Raises
    FileNotFoundError if the file or the folder does not exist.
    """
    for path in (topology, folder):
        if path is not None:
            os.stat(path)
    options = {"topology": topology, "folder": folder, "collective": collective, "time-limit": time_limit}
    arguments = [f"--{name}={_text(value)}" for name, value in options.items() if value is not None]
    arguments += [f"--job={job}", f"--wait={_START_SECONDS}"]
    # A process, because synthesis would hold the job's interpreter lock. It leaves the other cores to the job.
    command = python_command("theseus_py.cli", "anytime", *arguments)
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, env={"OPENBLAS_NUM_THREADS": "1", **os.environ})


def _text(value: object) -> str:
    return os.fspath(value) if isinstance(value, os.PathLike) else str(value)
