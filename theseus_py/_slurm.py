"""What Slurm's variables say about this process.

Slurm sets SLURM_PROCID and SLURM_NTASKS in a batch script and in salloc's shell too, where they describe the
allocation. Only the SLURM_STEP_ variables describe what srun has started.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

_FIRST_SPECIAL_STEP = 0xFFFFFFF0  # the ids of the batch, extern and interactive steps follow
_OF_STEP = ("SLURM_STEP_ID", "SLURM_STEPID", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_NODELIST")
_OF_ALLOCATION = ("SLURM_JOB_NODELIST", "SLURM_NODELIST", "SLURM_TASKS_PER_NODE")


def in_shell(environ: Mapping[str, str]) -> bool:
    """Return whether this is a batch script, salloc's shell, or a child of one that srun did not start."""
    step = environ.get("SLURM_STEP_ID") or environ.get("SLURM_STEPID") or ""
    if re.fullmatch(r"-?[0-9]{1,10}", step):
        return not 0 <= int(step) < _FIRST_SPECIAL_STEP
    if environ.get("SLURM_PROCID", "0") != "0" or any(environ.get(name) for name in _OF_STEP):
        return False
    return any(environ.get(name) for name in _OF_ALLOCATION)


def local_tasks(environ: Mapping[str, str]) -> int | None:
    """Return the number of the step's tasks on this node, from a list such as "4(x2),3"; None if it is unknown."""
    text = environ.get("SLURM_STEP_TASKS_PER_NODE") or environ.get("SLURM_NTASKS_PER_NODE") or ""
    matches = [re.fullmatch(r"([0-9]{1,9})(?:\(x([0-9]{1,9})\))?", part.strip()) for part in text.split(",")]
    runs = [(int(match[1]), int(match[2] or 1)) for match in matches if match]
    if len(runs) < len(matches):
        return None
    if len(runs) == 1:
        return runs[0][0]
    if not re.fullmatch(r"[0-9]{1,9}", environ.get("SLURM_NODEID", "")):
        return None
    node = int(environ["SLURM_NODEID"])
    for tasks, nodes in runs:
        if node < nodes:
            return tasks
        node -= nodes
    return None


def first_node(environ: Mapping[str, str], *, of_step: bool) -> str | None:
    """Return the first node of the step or the allocation: "gpu[07-09,12],cpu1" gives gpu07."""
    nodes = environ.get("SLURM_STEP_NODELIST") if of_step and not in_shell(environ) else None
    nodes = nodes or environ.get("SLURM_JOB_NODELIST") or environ.get("SLURM_NODELIST") or ""
    return re.sub(r"\[(\d+)[^\[\]]*\]", r"\1", nodes).partition(",")[0] or None
