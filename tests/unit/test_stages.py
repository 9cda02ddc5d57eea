"""A stage of CI is left out only while its files are those with which it has passed."""

import ast
import fnmatch
import subprocess

import pytest
import stages
from sampling import MARKED
from unit.test_sampling import collected, ids_in

pytestmark = pytest.mark.skipif(not (stages.ROOT / ".git").exists(), reason="this is no clone: run git clone")


@pytest.fixture
def clone(tmp_path):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    for name in ("resccl/lang.py", "tests/sim/test_study.py", "theseus_py/agent/agent.py", "Makefile"):
        write(tmp_path / name, "old")
    subprocess.run(["git", "add", "."], cwd=tmp_path, check=True)
    return tmp_path


def write(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


@pytest.mark.parametrize(
    ("file", "runs_again"),
    [
        ("resccl/lang.py", True),
        ("resccl/untracked.py", True),
        ("tests/sim/test_study.py", True),
        ("Makefile", True),
        ("resccl/README.md", False),
        ("theseus_py/agent/agent.py", False),
    ],
)
def test_only_a_change_of_its_files_runs_a_stage_again(clone, file, runs_again):
    before = stages.record_of_pass("planners", clone)
    write(clone / file, "new")
    assert (stages.record_of_pass("planners", clone) != before) == runs_again


def test_a_moved_or_deleted_file_is_a_change(clone):
    records = [stages.record_of_pass("planners", clone)]
    moved = (clone / "resccl/lang.py").rename(clone / "resccl/language.py")
    records.append(stages.record_of_pass("planners", clone))
    moved.unlink()
    assert len({*records, stages.record_of_pass("planners", clone)}) == 3


@pytest.mark.parametrize("stage", stages.ON_CHANGE)
def test_every_path_of_a_stage_exists(stage):
    """After a move, the stage would otherwise miss the changes of that code."""
    tests, sources = stages.ON_CHANGE[stage]
    paths = [*stages.COMMON, *sources, *(f"tests/{pattern}" for pattern in tests)]
    assert [path for path in paths if not stages.listed(path)] == []


def imported_by(file):
    """The files of the project that a file of tests imports itself."""
    modules = []
    for node in ast.walk(ast.parse((stages.ROOT / file).read_text())):
        if isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            modules += [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    stems = [folder + module.replace(".", "/") for module in filter(None, modules) for folder in ("", "tests/")]
    return {name for stem in stems for name in (f"{stem}.py", f"{stem}/__init__.py") if (stages.ROOT / name).exists()}


@pytest.mark.parametrize("stage", stages.ON_CHANGE)
def test_a_stage_has_what_its_tests_import(stage):
    if stage == "nccl":
        files = stages.listed(*(f"tests/{pattern.partition('::')[0]}" for pattern in MARKED["nvidia"]))
    else:
        files = [file for file in stages.listed("tests") if stages.quick_stage_of(file.removeprefix("tests/")) == stage]
    imported = {name for file in files if file.endswith(".py") for name in imported_by(file)}
    assert imported and sorted(imported - set(stages.files_of(stage))) == []


def test_the_stage_essential_has_a_test_for_each_of_its_patterns():
    names = ids_in(collected("1", "--stage=essential"))
    assert [pattern for pattern in stages.ESSENTIAL if not fnmatch.filter(names, pattern)] == []
