"""Runs a function on ranks of the emulated GPU machine, with NVIDIA's NCCL alone or under Theseus."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.rigs.binding import library_folder
from benchmarks.rigs.machine import ROOT, RealNccl
from theseus_common.supervisor import Supervisor
from theseus_py.cli.entering import entry_settings

ALONE = "NCCL alone"
# The settings that give a job's calls to each engine.
ENGINES = {"nccl": {}, "cuda": {"THESEUS_DEVICE": "cuda"}, "host": {"THESEUS_DEVICE": "host"}}


def environment_of(release: RealNccl, engine: str, folder: Path, settings: Mapping[str, str]) -> dict[str, str]:
    """Returns the settings of a job without agents."""
    ours = library_folder()
    assert ours is not None, "libnccl.so.2 is not built: run make build"
    own = {"PYTHONPATH": str(ROOT), "THESEUS_AGENT": "off", "OPENBLAS_NUM_THREADS": "1"}
    machine = {**release.environment(folder), **own, **ENGINES.get(engine, {}), **settings}
    return machine if engine == ALONE else machine | entry_settings(machine, ours.resolve() / "libnccl.so.2")


def command_of(function: str, folder: Path, arguments: Mapping[str, object]) -> list[str]:
    """Returns the command of a rank."""
    return [sys.executable, "-m", "benchmarks.rigs.rank", function, str(folder), json.dumps(arguments)]


def results_in(folder: Path, ranks: int) -> list[Any]:
    """Returns by rank what the function of a job that has ended returned."""
    return [json.loads((folder / f"result{rank}").read_text()) for rank in range(ranks)]


def run(
    release: RealNccl,
    engine: str,
    function: str,
    ranks: int = 2,
    hosts: int = 1,
    settings: Mapping[str, str] | None = None,
    limit: float = 120,
    **arguments: object,
) -> list[Any]:
    """Returns by rank what `function` ("module.name") returns. The hosts talk over loopback."""
    said: list[str] = []

    def hear(rank: int, line: str) -> None:
        said.append(f"[{rank}] {line}")

    with tempfile.TemporaryDirectory() as name:
        folder, supervisor = Path(name), Supervisor()
        shared = {**os.environ, **environment_of(release, engine, folder, settings or {}), "WORLD_SIZE": str(ranks)}
        try:
            for rank in range(ranks):
                own = {"RANK": str(rank), "LOCAL_RANK": str(rank % int(shared["FAKE_GPUS"]))}
                if hosts > 1:
                    own["NCCL_HOSTID"] = own["THESEUS_HOST"] = f"host{rank * hosts // ranks}"
                supervisor.start(
                    command_of(function, folder, arguments),
                    capture=["stdout", "stderr"],
                    on_line=partial(hear, rank),
                    env=shared | own,
                )
            failed = supervisor.join(limit)
            ending = failed.exit_reason() if failed else supervisor.running() and f"not done after {limit} s"
            supervisor.stop(terminate=0.5)  # ranks that still run print their stacks
            supervisor.pump(0)
        finally:
            supervisor.close()
        assert not ending, "\n".join(
            [f"{function} on {engine}: {ending}", *sorted(said[-80:], key=lambda line: line[:3])]
        )
        return results_in(folder, ranks)
