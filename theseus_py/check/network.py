"""Tries the paths between the ranks of a job. They belong to the job and not to a machine, so no verdict is kept."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass

from theseus_py.launch import Place
from theseus_py.settings import setting
from theseus_py.spawn import Layout, RankFailed, Report, python_command, rank_environment, spawn

__all__ = ["Outcome", "check_network"]

# The library gives up after this part of the time limit, because its errors name the ranks that it waited for.
_PATIENCE = 2 / 3


@dataclass(frozen=True)
class Outcome:
    """What one rank has seen. `failure` is empty if all is well; `hosts` is 0 if the ranks have not met."""

    hosts: int
    on_gpus: bool
    failure: str


def check_network(place: Place, has_gpus: bool, time_limit: float) -> Outcome:
    """Run the trials among all ranks with the job's settings: in host memory, then on GPUs if every rank has one.

    All ranks must call it.
    """
    device, patience = setting("THESEUS_DEVICE"), str(max(time_limit * _PATIENCE, 0.001))
    variables: dict[str, str | None] = {
        # spawn makes its child rank 0 of 1, and the child takes this process's place instead.
        **{name: os.environ.get(name) for name in rank_environment(Layout(1), 0, 0)},
        "THESEUS_DEVICE": device if device != "auto" else "cuda" if has_gpus else "host",
        "THESEUS_FAILOVER": "0",  # it would hide a dead rail
        "THESEUS_INIT_TIMEOUT": patience,
        "THESEUS_TIMEOUT": patience,
    }
    if not place.job.strip("/"):  # such ranks meet by their common parent, which the children do not have
        variables["THESEUS_JOB_ID"] = f"check-{os.getppid()}"
    progress: Report = {"hosts": 0, "on_gpus": False}
    failure = ""
    try:
        command = python_command("theseus_py.check.worker", "job", json.dumps(variables))
        spawn(command, Layout(1), on_report=lambda _, report: progress.update(report), timeout=time_limit)
    except RankFailed as error:
        stage = "on GPUs" if progress["on_gpus"] else "in host memory" if progress["hosts"] else "while the ranks met"
        reason = f"not done after {time_limit:g} s" if error.reason.startswith("timeout") else error.reason
        failure = f"{stage}: {reason}"
    return Outcome(progress["hosts"], progress["on_gpus"], failure)
