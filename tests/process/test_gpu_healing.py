"""A job on emulated GPUs heals itself: agents see a NIC become slow, and its ranks go around it."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from process.processes import Ranks
from process.test_context_agents import Job
from process.test_gpu_buffers import KERNELS

pytest.importorskip("pysyncobj", reason="agents need pysyncobj: pip install -e .")

from theseus_py import _core

RATE = 25_000_000  # bytes a second of a NIC


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Job]:
    """A job whose hosts have two NICs and emulated GPUs."""
    made = Job(tmp_path)
    made.environment.update(
        THESEUS_HEALING="gain",
        THESEUS_DEVICE="cuda-emu",
        THESEUS_KERNEL_CACHE=str(KERNELS),
        THESEUS_NIC_RATE=str(RATE),
    )
    yield made
    for agent in made.agents():
        os.kill(agent.status()["pid"], signal.SIGKILL)
        agent.close()


def test_ranks_go_around_a_slow_nic(job: Job) -> None:
    """From the cap to the other schedule nobody but the agents does anything, and every sum is right."""

    def place(rank: int) -> dict[str, str]:
        nics = f"127.0.{rank + 1}.1,127.0.{rank + 1}.2"
        return {"THESEUS_HOST": f"{job.name}-{rank}", "THESEUS_NICS": nics}

    with Ranks("all_reduce_on_gpus", 3, place, job.environment, elements=1 << 18) as ranks:
        ranks.wait_for("ready")
        assert not ranks[0].wait_for("schedule")["name"].startswith("heal.")
        job.wait_for_log()
        _core.set_nic_rate(f"{job.name}-1", 1, RATE // 10)
        while not ranks[0].wait_for("schedule")["name"].startswith("heal."):
            pass
        ranks[0].tell(stop=True)
        assert [each.wait_for_end() for each in ranks.all] == [0] * 3
