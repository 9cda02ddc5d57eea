"""check.py takes many minutes, so the suite checks only that its bugs fit the sources, the tests and the stages."""

import json
import os
import subprocess
import sys

import pytest
import stages
from past_bugs.bugs import BUGS, ROOT

PRINT_STAGES = """
import json, sys, pytest
class Plugin:
    def pytest_collection_finish(self, session):
        from sampling import stage_of
        print(json.dumps([(item.nodeid, stage_of(item)) for item in session.items]), file=sys.stderr)
sys.exit(pytest.main(["--collect-only", *sys.argv[1:]], [Plugin()]))
"""


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_a_bug_can_be_put_back(bug):
    source = (ROOT / bug.file).read_text()
    assert bug.put_into(source) != source
    assert bug.test in (ROOT / "tests" / bug.test_file).read_text()


@pytest.fixture(scope="module")
def sample():
    """The id and the default stage of each test that check.py may run."""
    command = [sys.executable, "-c", PRINT_STAGES, *{f"tests/{bug.test_file}" for bug in BUGS}]
    environment = {**os.environ, "THESEUS_TEST_SAMPLE": "1"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    if "::not_built" in done.stderr:
        pytest.skip("the C++ tests are not built: run make tests-build")
    return json.loads(done.stderr.splitlines()[-1])


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_a_change_of_a_bugs_file_runs_its_tests(sample, bug):
    """check.py shows that one of these tests fails with the bug, so the default CI must run them all."""
    tests = {name: stage for name, stage in sample if name.startswith(f"tests/{bug.test_file}::") and bug.test in name}
    assert tests
    assert [name for name, stage in tests.items() if stage is None] == []
    for stage in set(tests.values()) & set(stages.ON_CHANGE):
        assert bug.file in stages.files_of(stage), stage
