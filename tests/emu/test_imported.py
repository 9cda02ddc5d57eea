"""Schedules that other people's tools write, on GPUs: imported, made plan files, loaded by communicators.

The comparison with the host executor is `DISABLED_GpuLoadedPlans.OfAFolder` of build/tests/test_emu.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from emu.program import REPOSITORY, run_emulated
from gpu_machine.system import gpu_settings
from unit.resccl.formats_inputs import ring_allreduce

resccl_core = pytest.importorskip("resccl._core", reason="the native library is not built: run make build")

from resccl.formats import Imported, load, load_bytes  # noqa: E402

DATA = REPOSITORY / "tests" / "unit" / "resccl" / "data"
FOLDER = Path(os.environ.get("THESEUS_SCHEDULES", "/nonexistent"))


def plan_file(found: Imported) -> bytes:
    """The plan file of what was imported."""
    if found.plan is not None:
        return bytes(resccl_core.encode_plan(found.plan))
    assert found.algorithm is not None
    topology = {"host_of_rank": [0] * found.algorithm["ranks"], "rails": 1}
    return bytes(resccl_core.compile(found.algorithm, topology))


def run_plans(folder: Path, gpus: int) -> list[str]:
    """Run all plans of a folder on GPUs; one line each, of those that ran as on the host."""
    settings = {**gpu_settings(gpus), "PLANS_OF_TEST": str(folder), "THESEUS_EMU_DEVICES": "8"}
    said = run_emulated("DISABLED_GpuLoadedPlans.OfAFolder", settings)
    return [line for line in said.splitlines() if line.endswith(" equal")]


def test_imported_schedules_run_on_gpus(tmp_path: Path) -> None:
    texts = {f"ring-{ranks}.xml": ring_allreduce(ranks).encode() for ranks in (2, 3, 4)}
    texts |= {file.name: file.read_bytes() for file in sorted(DATA.iterdir())}
    for name, text in texts.items():
        (tmp_path / f"{name}.plan").write_bytes(plan_file(load_bytes(text, name)))
    assert len(run_plans(tmp_path, 4)) == len(texts)


@pytest.mark.skipif(not FOLDER.is_dir(), reason="no schedules to import: set THESEUS_SCHEDULES to their folder")
def test_real_schedules_run_on_gpus(tmp_path: Path) -> None:
    files = sorted(file for file in FOLDER.rglob("*") if file.suffix in (".xml", ".json"))
    for file in files:
        (tmp_path / f"{file.name}.plan").write_bytes(plan_file(load(file)))
    lines = run_plans(tmp_path, 8)
    print("\n".join(lines))
    assert len(lines) == len(files)
