"""The whole demo, as a user runs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import theseus_py


def demo(folder: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    code = "from theseus_py.cli import main; main()"
    return subprocess.run(
        [sys.executable, "-c", code, "demo", "--quick", "--output", str(folder)],
        capture_output=True,
        text=True,
        timeout=560,
        env={**os.environ, "COLUMNS": "120", **environment},
        cwd=Path(theseus_py.__path__[0]).parent,  # `python -c` looks there first
        check=False,
    )


@pytest.fixture
def parts() -> None:
    for module in ("theseus_py._core", "matplotlib", "pysyncobj", "highspy"):
        pytest.importorskip(module, reason=f"{module} is missing: pip install -e '.[bench]'")


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("parts")
@pytest.mark.realtime
def test_the_demo_runs(tmp_path: Path) -> None:
    """A NIC gets slow, and all ranks switch to a plan around it, with no restart and the very losses and weights of a
    run without; a picture, numbers and a trace; nothing is left behind. No process can import torch.
    """
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    (tmp_path / "torch.py").write_text("raise SystemExit('the demo has imported torch')")
    done = demo(tmp_path / "out", TMPDIR=str(temporary), PYTHONPATH=str(tmp_path))
    assert done.returncode == 0, done.stdout + done.stderr
    assert "OK: the job healed itself" in done.stdout

    healing = json.loads((tmp_path / "out" / "demo.json").read_text())["healing"]
    assert healing["faults"] == []
    ranks = healing["run"]["steps"]
    assert len(ranks) == 4
    assert len({len(steps) for steps in ranks}) == 1
    for steps in ranks:
        assert not steps[0]["schedule"].startswith("heal.")
        assert any(step["schedule"].startswith("heal.") for step in steps)
        assert [step["schedule"] for step in steps] == [step["schedule"] for step in ranks[0]]
        assert [step["loss"] for step in steps] == healing["reference_losses"]
    assert set(healing["run"]["fingerprints"].values()) == {healing["reference_fingerprint"]}
    events = {event["name"] for event in healing["run"]["events"]}
    assert {"capped", "detected", "switched", "restored"} <= events
    contrast = healing["contrast"]
    assert [event["name"] for event in contrast["events"][:2]] == ["capped", "restored"]
    assert not any(step["schedule"].startswith("heal.") for step in contrast["steps"][0])

    assert done.stdout.splitlines()[-1].endswith("report.html")
    assert "4 hosts, 4 ranks, 16 NICs" in done.stdout.partition("What an operator learns")[2]
    assert "<h2>Step time</h2>" in (tmp_path / "out" / "report.html").read_text()

    trace = json.loads((tmp_path / "out" / "trace.json").read_text())["traceEvents"]
    assert any(event["name"] == "context switch" for event in trace)
    assert any(event["name"] == "capped" for event in trace)
    assert (tmp_path / "out" / "healing.png").stat().st_size > 10_000
    assert list(temporary.glob("theseus*")) == []


@pytest.mark.usefixtures("parts")
@pytest.mark.exhaustive
def test_a_failing_rank_is_named(tmp_path: Path) -> None:
    """An interface that no rank has ends the demo with the rank and the reason, not with a traceback."""
    done = demo(tmp_path / "out", NCCL_SOCKET_IFNAME="nosuch0")
    assert done.returncode == 1
    assert "failed: " in done.stderr
    assert "nosuch0" in done.stderr
    assert "Traceback" not in done.stderr
