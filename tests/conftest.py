"""The environment of all tests, their selection, and their distribution over workers."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Any

import pytest
import sampling
import stages
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

pytest_plugins = ["cpu_time", "googletest"]

# Only the tests of the agent start agents.
os.environ["THESEUS_AGENT"] = "off"
# Their records must not land in the user's home. Unlike a setting, this reaches tests that clear the settings.
_STATE_HOME = tempfile.TemporaryDirectory(prefix="theseus-tests-", ignore_cleanup_errors=True)
os.environ["XDG_STATE_HOME"] = _STATE_HOME.name
os.environ.pop("THESEUS_RECORD_DIR", None)
# Each process would otherwise start one spinning BLAS thread per core when it imports NumPy.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

# No test may fail because the machine is busy, and CI draws the same examples each time.
settings.register_profile(
    "any-machine",
    max_examples=sampling.sized(100, 30),
    derandomize=sampling.SAMPLE or sampling.REST,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("any-machine")

# Folders and files with long tests run first, so that the short ones even out the workers at the end.
LONGEST_FIRST = ("torch/", "unit/test_readme_commands.py", "cluster/", "device/", "unit/cli/", "process/", "emu/")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stage", choices=stages.NAMES, help="only the tests of this default stage of CI")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare each worker of a stage the imports of the other stages' files."""
    stage, name = config.getoption("stage"), collection_path.name
    if stage and (name.endswith("_test.cc") or (name.startswith("test_") and name.endswith(".py"))):
        file = collection_path.relative_to(config.rootpath / "tests").as_posix()
        return not stages.may_have_tests_in(stage, file) or None
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the items before -m selects among them, and put the long ones first."""
    sampling.mark(items)
    stage = config.getoption("stage")

    def is_selected(item: pytest.Item) -> bool:
        return sampling.is_selected(item) and (stage is None or sampling.stage_of(item) == stage)

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
    items.sort(key=lambda item: [not item.nodeid.startswith(f"tests/{path}") for path in LONGEST_FIRST])


class FileScheduling(LoadScopeScheduling):
    """Gives each file to one worker. The files of tests/torch stay together, because they share rank processes."""

    def _split_scope(self, nodeid: str) -> str:
        if nodeid.startswith("tests/unit/test_readme_commands.py"):  # minutes in all, and they share nothing
            return nodeid
        return "tests/torch" if nodeid.startswith("tests/torch/") else nodeid.partition("::")[0]


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> FileScheduling:
    return FileScheduling(config, log)
