"""Names the tests that failed, the skipped ones that .ci/skips.txt does not list, and steps that ran no test.

Usage: skips.py FOLDER STEP..., where each step has left reports in JUnit's format in FOLDER/STEP, from pytest or
GoogleTest. A test that pytest skips and another step runs counts as run. GoogleTest's own steps differ in what they run
on, so their skips always count.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

LIST = Path(__file__).with_name("skips.txt")


class Case(NamedTuple):
    """One run of a test."""

    name: str
    verdict: str  # passed, failed or skipped
    reason: str = ""
    by_pytest: bool = True


def cases_in(report: Path) -> Iterator[Case]:
    """The tests of a report. A C++ test has its own name in both kinds."""
    for case in ElementTree.parse(report).iter("testcase"):
        group, name = case.get("classname", ""), case.get("name", "")
        if case.get("status") == "notrun":  # programs that tests start, which GoogleTest calls disabled
            continue
        full = name if group.endswith("_test.cc") or not group else f"{group}.{name}"
        skipped = case.find("skipped")
        if failures := [*case.findall("failure"), *case.findall("error")]:
            yield Case(full, "failed", " ".join(failures[0].get("message", "").split()))
        elif skipped is not None and skipped.get("type") != "pytest.xfail":
            reason = " ".join(f"{skipped.get('message', '')} {skipped.text or ''}".split())
            yield Case(full, "skipped", reason, case.get("status") is None)
        else:
            yield Case(full, "passed")


def is_listed(case: Case, lines: Sequence[str]) -> bool:
    """Whether a line `pattern of the name | part of the reason` covers a skip."""
    entries = (line.partition(" | ") for line in lines if not line.startswith("#"))
    return any(reason and reason in case.reason and fnmatchcase(case.name, pattern) for pattern, _, reason in entries)


def main(folder: Path, steps: Sequence[str], listed: Sequence[str]) -> int:
    """Print what is wrong, and the totals of all steps."""
    by_step = {step: [case for file in (folder / step).glob("*.xml") for case in cases_in(file)] for step in steps}
    cases = [case for each in by_step.values() for case in each]
    ran = {case.name for case in cases if case.verdict != "skipped"}
    skipped = {
        case.name: case for case in cases if case.verdict == "skipped" and not (case.by_pytest and case.name in ran)
    }
    findings = [f"{step} passed no test" for step, each in by_step.items() if all(c.verdict != "passed" for c in each)]
    findings += [
        f"skipped, and not in {LIST.name}: {case.name} | {case.reason}"
        for case in skipped.values()
        if not is_listed(case, listed)
    ]
    failed = {case.name for case in cases if case.verdict == "failed"}
    findings += [
        f"failed in {step}: {case.name} | {case.reason[:300]}"
        for step, each in by_step.items()
        for case in each
        if case.verdict == "failed"
    ]
    print(*findings, f"{len(ran - failed)} passed, {len(failed)} failed, {len(skipped)} skipped", sep="\n")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:], LIST.read_text().splitlines()))
