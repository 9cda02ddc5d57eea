"""`leveller check` on virtual networks that honour the levels, ignore them, clear the marks, or are not congested."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from cluster.marking import lacking
from cluster.test_leveller import Output, leveller, until

from theseus_py.testbed import Testbed

pytestmark = pytest.mark.realtime


def listen(bed: Testbed, folder: Path) -> None:
    far = Output(bed, 1, leveller("check", "--listen"), folder)
    until(lambda: "listening" in far.file.read_text(), "the far end does not start")


def check(bed: Testbed, folder: Path, code: int, *options: str) -> str:
    near = Output(bed, 0, leveller("check", bed.shape.address(1, 0), *options), folder)
    assert near.process.wait(90) == code, near.file.read_text()
    return near.file.read_text()


@pytest.mark.parametrize("levels", [2, pytest.param(6, marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize("priorities", [True, False])
def test_a_congested_switch_port_decides(priorities: bool, levels: int, tmp_path: Path) -> None:
    with Testbed(2, 1, "1gbit", priorities=priorities) as bed:
        bed.cap(1, 0, 0.05, "in")
        listen(bed, tmp_path)
        found = json.loads(check(bed, tmp_path, 0 if priorities else 1, "--json", f"--levels={levels}"))
    assert [each["verdict"] for each in found["network"]] == ["yes"] + ["yes" if priorities else "no"] * (levels - 1)


@pytest.mark.parametrize("priorities", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_the_senders_own_queue_decides_nothing(priorities: bool, tmp_path: Path) -> None:
    with Testbed(2, 1, "50mbit", priorities=priorities) as bed:
        listen(bed, tmp_path)
        assert "queued in this host" in check(bed, tmp_path, 3, "--levels=2")


@pytest.mark.exhaustive
def test_a_load_that_only_the_cpu_limits_decides_nothing(tmp_path: Path) -> None:
    with Testbed(2, 1, None) as bed:
        listen(bed, tmp_path)
        assert "Cannot tell" in check(bed, tmp_path, 3, "--levels=2")


@pytest.mark.exhaustive
@pytest.mark.parametrize("priorities", [True, False])
def test_several_senders_congest_a_port_as_fast_as_theirs(priorities: bool, tmp_path: Path) -> None:
    with Testbed(4, 1, "100mbit", priorities=priorities) as bed:
        listen(bed, tmp_path)
        command = leveller("check", bed.shape.address(1, 0), "--levels=2")
        senders = [Output(bed, host, command, tmp_path) for host in (0, 2, 3)]
        assert {each.process.wait(90) for each in senders} - {3} == {0 if priorities else 1}


def test_cleared_marks_are_named(tmp_path: Path) -> None:
    if lacking("nft") is not None or shutil.which("nft") is None:
        pytest.skip("clearing marks needs nf_tables and the nft command: run make test-services")
    rules = "add table t; add chain t c { type filter hook prerouting priority 0; }; add rule t c ip dscp set 0"
    with Testbed(2, 1, priorities=True) as bed:
        assert Output(bed, 1, ["nft", rules], tmp_path).process.wait(30) == 0
        listen(bed, tmp_path)
        said = check(bed, tmp_path, 1)
    assert "40 as 0" in said and "trust DSCP" in said
