"""The hot paths cost what budgets.json says, and the counter sees work that is added to them."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from abi.binding import library_folder
from counts import budgets, counter
from counts.counter import HERE, PATHS, Counts, Rig


@pytest.fixture(scope="module")
def rig(tmp_path_factory: pytest.TempPathFactory) -> Rig:
    libraries = library_folder()
    if libraries is None:
        pytest.skip("libnccl.so.2 is not built: run make build")
    if missing := counter.lacking():
        pytest.skip(f"counting needs {missing}: run make test-services, and the tests as root")
    if (recorded := budgets.read()["toolchain"]) != budgets.toolchain(libraries):
        pytest.skip(f"the budgets are for {recorded}: run make budgets before your change, to compare with your own")
    return Rig(libraries, tmp_path_factory.mktemp("rig"))


@pytest.mark.slow
@pytest.mark.parametrize("name", PATHS)
def test_a_hot_path_keeps_to_its_budget(rig: Rig, name: str) -> None:
    if lines := budgets.differences(PATHS[name], budgets.read()["paths"][name], rig.count(PATHS[name])):
        pytest.fail("\n".join([*(f"{name}: {line}" for line in lines), budgets.REMEDY]), pytrace=False)


@pytest.mark.slow
def test_planted_work_is_counted(rig: Rig, tmp_path: Path) -> None:
    planted, path = tmp_path / "planted.so", PATHS["shared_memory"]
    subprocess.run(["cc", "-O1", "-shared", "-fPIC", HERE / "planted.c", "-ldl", "-o", planted], check=True)
    budget = budgets.read()["paths"]["shared_memory"]
    allocations, instructions, system_calls = budgets.differences(
        path, budget, rig.count(path, LD_PRELOAD=str(planted))
    )
    assert allocations == "allocations grew from 0 to 0.25"
    assert instructions.startswith("instructions grew from ")
    assert system_calls == "system calls grew from 0 to 1; getppid grew from 0 to 1"


@pytest.mark.parametrize(
    ("counts", "lines"),
    [
        ({"instructions": 1019}, []),
        ({"instructions": 1021}, ["instructions grew from 1000 to 1021 (the margin is 2%)"]),
        ({"instructions": 979}, ["instructions fell from 1000 to 979 (the margin is 2%)"]),
        ({"allocations": 100.0005}, ["allocations grew from 100 to 100.0005"]),
        ({"system calls": 0, "system call read": 0}, ["system calls fell from 1 to 0; read fell from 1 to 0"]),
        ({"system call read": 0, "system call readv": 1}, []),
    ],
)
def test_a_budget_holds_to_both_sides(counts: Counts, lines: list[str]) -> None:
    budget = {"instructions": 1000, "allocations": 100, "system calls": 1, "system call read": 1}
    assert budgets.differences(PATHS["tcp"], budget, budget | counts) == lines
