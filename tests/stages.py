"""Which stage of the default CI runs a test, and when a stage has to run.

A stage of ON_CHANGE is left out if it has passed on this machine with the same contents of its files. The other stages
always run. `python tests/stages.py STAGE` prints the file that stands for such a pass, or nothing for another stage.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from collections.abc import Collection
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]

# The slow and real-rate tests that always run, because every job relies on what they test: ids below tests/.
ESSENTIAL = (
    "training/test_releases.py::test_a_job_heals_with_nccls_bits?2.28.9-verbs?",
    "real_nccl/test_entry.py::test_a_job_heals_and_has_its_steps_and_right_averages?opens it by path?",
    "process/test_healing.py::test_ranks_go_around_a_slow_nic",
    "cluster/test_jobs.py::test_a_rank_whose_own_nic_dies_fails_over_to_its_neighbours",
    "cluster/test_network.py::test_a_restored_nic_sends_what_it_holds_without_new_traffic*",
    "counts/test_budgets.py::test_a_hot_path_keeps_to_its_budget*",
    "past_bugs/test_bugs.py::test_a_change_of_a_bugs_file_runs_its_tests*",
)


class Stage(NamedTuple):
    tests: tuple[str, ...]  # patterns of files below tests/, whose quick tests it takes from `make test`
    sources: tuple[str, ...]  # what else decides its result, as git takes paths


# The files of libtheseus, of the C API and of their Python interface.
LIBRARY = (
    *(f"csrc/{layer}" for layer in ("base", "drivers", "bootstrap", "kernels", "priority", "context", "schedule")),
    *(f"csrc/{layer}" for layer in ("compiler", "transport", "select", "observe", "resource", "hot_swap", "ranks")),
    *(f"csrc/{layer}" for layer in ("engines", "runtime", "process_group", "nccl_api", "bindings")),
    *(":(glob)theseus_py/*", "theseus_common"),
)
GPU_MACHINE = ("tests/gpu_machine", "tests/ptx", "benchmarks/rigs")
# These decide how every stage is built and which tests it has.
COMMON = (
    *(".ci", "Makefile", "CMakeLists.txt", "cmake", "setup.py", "pyproject.toml", "constraints.txt"),
    ":(glob)tests/*",
)

# A file belongs to the first stage that names it.
ON_CHANGE = {
    # The emulators, the benchmarks, and the tools of CI.
    "tools": Stage(
        (
            *("gpu_machine/*", "device/test_ptx_runner.py", "device/test_ptx_fast_forms.py"),
            *("unit/drivers/emulator_test.cc", "unit/drivers/strict_test.cc"),
            *(f"unit/test_{name}.py" for name in ("ci_skips", "fork_server", "googletest", "sampling")),
            *(f"unit/python/test_{name}.py" for name in ("*_figures", "heals", "scoreboard")),
        ),
        (
            *(*GPU_MACHINE, "benchmarks", "csrc/base", "csrc/drivers/cuda", "csrc/kernels"),
            *("resccl", "theseus_py/healing", "theseus_py/testbed", "tests/device", "tests/unit/drivers"),
        ),
    ),
    # Our own kernels, which a job runs only if it asks for them, and the commands that check them.
    "kernels": Stage(
        (
            *("emu/*", "device/*", "unit/drivers/*", "unit/engines/device_*", "process/test_gpu_*"),
            *("abi/test_proofs.py", "unit/cli/test_check.py", "unit/cli/test_perf_gpu.py"),
        ),
        (
            *(*LIBRARY, *GPU_MACHINE, "theseus_py/check", "theseus_py/perf", "theseus_py/cli", "benchmarks/gpu"),
            *("benchmarks/hardware", "benchmarks/harness", "resccl", "theseus_py/testbed", "tests/unit/resccl"),
            *("tests/abi", "tests/process", "tests/unit/engines", "tests/unit/runtime", "tests/unit/transport"),
        ),
    ),
    # The compiler, ResCCL, LEVELLER, Hermod and their simulators.
    "planners": Stage(
        ("sim/*", *(f"unit/{name}/*" for name in ("compiler", "flowsim", "hermod", "leveller*", "resccl"))),
        (
            *("resccl", "leveller", "hermod", "flowsim", "theseus_common", "benchmarks/leveller", "benchmarks/resccl"),
            *(f"csrc/{layer}" for layer in ("base", "kernels", "priority", "schedule", "compiler", "select")),
            *("csrc/flowsim", "csrc/leveller_shim", "csrc/bindings", ":(glob)tests/unit/*.h"),
            *(":(glob)theseus_py/*", "theseus_py/cli"),
        ),
    ),
    # PyTorch's backend on host memory.
    "backend": Stage(
        ("torch/*",), (*LIBRARY, "theseus_py/torch", "theseus_py/agent", "hermod", "examples", "benchmarks/rigs")
    ),
    # Its tests are those marked `nvidia`.
    "nccl": Stage(
        (),
        (
            *(*LIBRARY, *GPU_MACHINE, "csrc/net_plugin", "csrc/net_check", "csrc/profiler", "benchmarks/verbs"),
            *("benchmarks/gpu", "benchmarks/hardware", "benchmarks/harness", "benchmarks/scoreboard"),
            *("csrc/leveller_shim", "theseus_py/testbed", "tests/process", "tests/cluster"),
            *("theseus_py/cli", "theseus_py/agent", "theseus_py/check", "theseus_py/torch", "theseus_py/report"),
            *("tests/abi", "tests/real_nccl", "tests/training", "tests/site_plugin", "tests/unit/leveller_shim"),
        ),
    ),
}
# The stages that `pytest --stage` selects.
NAMES = ("test", "essential", *ON_CHANGE)


def stage_of(test: str, markers: Collection[str]) -> str | None:
    """Return the default stage of a test of the sample, by its id below tests/; None if only a further stage has it."""
    if "nvidia" in markers and "realtime" not in markers:
        return "nccl"
    if any(fnmatchcase(test, pattern) for pattern in ESSENTIAL):
        return "essential"
    if "slow" in markers or "realtime" in markers:
        return None
    return quick_stage_of(test.partition("::")[0])


def quick_stage_of(file: str) -> str:
    return next((name for name, stage in ON_CHANGE.items() if any(fnmatchcase(file, p) for p in stage.tests)), "test")


def may_have_tests_in(stage: str, file: str) -> bool:
    """Whether a stage needs to import a file of tests, which is named below tests/."""
    if stage == "essential":
        return any(pattern.startswith(f"{file}::") for pattern in ESSENTIAL)
    return stage in ("nccl", quick_stage_of(file))


def listed(*paths: str, root: Path = ROOT) -> list[str]:
    """Return the files that git tracks or would add there, without the documentation."""
    command = ["git", "ls-files", "-coz", "--exclude-standard", "--", *paths]
    names = subprocess.check_output(command, cwd=root, text=True).split("\0")
    return sorted(name for name in names if (root / name).is_file() and not name.endswith(".md"))


def files_of(stage: str, root: Path = ROOT) -> list[str]:
    tests, sources = ON_CHANGE[stage]
    return listed(*COMMON, *sources, *(f"tests/{pattern}" for pattern in tests), root=root)


def record_of_pass(stage: str, root: Path = ROOT) -> Path:
    """Return the file that exists if the stage has passed with today's files, Python and compiler."""
    digest = hashlib.sha256(sys.version.encode() + subprocess.check_output(["c++", "--version"]))
    for name in files_of(stage, root):
        digest.update(os.fsencode(name) + b"\0" + hashlib.sha256((root / name).read_bytes()).digest())
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return caches / "theseus" / "passed" / f"{stage}-{digest.hexdigest()}"


if __name__ == "__main__" and sys.argv[1] in ON_CHANGE:
    print(record_of_pass(sys.argv[1]))
