"""CI fails for a skip that its list does not name, and for a step that ran nothing."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

main = runpy.run_path(str(Path(__file__).resolve().parents[2] / ".ci" / "skips.py"))["main"]
GOOGLETEST = """<testsuites><testsuite><testcase classname="Ports" name="Open" status="run"/>
<testcase classname="Ports" name="Pin" status="run">{}</testcase></testsuite></testsuites>"""


@pytest.fixture(scope="module")
def reports(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reports")
    skip = "pytest." + "skip"  # not one of this project's
    (folder / "test_a.py").write_text(f"import pytest\ndef test_runs(): pass\ndef test_gpu(): {skip}('no GPU')\n")
    (folder / "test_b.py").write_text(f"import pytest\n{skip}('no module', allow_module_level=True)\n")
    command = [sys.executable, "-m", "pytest", "--junitxml=python/report.xml"]
    subprocess.run(command, cwd=folder, capture_output=True, check=True)
    for step, inside in (("skips", '<skipped message="no device"/>'), ("runs", "")):
        (folder / step).mkdir()
        (folder / step / "report.xml").write_text(GOOGLETEST.format(inside))
    (folder / "elsewhere").mkdir()
    (folder / "elsewhere" / "report.xml").write_text(
        '<testsuite><testcase classname="test_a" name="test_gpu"/></testsuite>'
    )
    return folder


@pytest.mark.parametrize(
    ("steps", "listed", "finding"),
    [
        (["python"], ["test_a.* | no GPU", "test_b | no module"], None),
        (["python"], ["test_a.* | no GPU"], "test_b"),
        (["python"], ["test_a.* | another reason", "test_b | no module"], "test_a.test_gpu | no GPU"),
        (["skips"], ["*", "# * | no device"], "Ports.Pin | no device"),
        (["skips", "runs"], [], "Ports.Pin | no device"),
        (["python", "elsewhere"], ["test_b | no module"], None),
        (["runs", "absent"], [], "absent passed no test"),
    ],
)
def test_only_listed_skips_pass(reports, capsys, steps, listed, finding):
    assert main(reports, steps, listed) == (finding is not None)
    *findings, totals = capsys.readouterr().out.splitlines()
    assert [finding in each for each in findings] == [True] * (finding is not None)
    assert " passed, 0 failed, " in totals


def test_a_failure_is_named_at_the_end(tmp_path, capsys):
    (tmp_path / "tsan").mkdir()
    (tmp_path / "tsan" / "report.xml").write_text(GOOGLETEST.format('<failure message="ports.cc:7&#10;1 is not 2"/>'))
    assert main(tmp_path, ["tsan"], []) == 1
    assert (
        capsys.readouterr().out == "failed in tsan: Ports.Pin | ports.cc:7 1 is not 2\n1 passed, 1 failed, 0 skipped\n"
    )
