"""torchft's own tests, and examples/09_torchft with a tiny model: a replica dies and comes back under a slow NIC."""

import subprocess
import sys
from pathlib import Path

import pytest
from cluster.test_finetune import save_tiny_model

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "09_torchft"


@pytest.mark.timeout(600)
@pytest.mark.slow
def test_all_replicas_end_with_equal_weights(tmp_path, monkeypatch):
    pytest.importorskip("torchft", reason="torchft is missing: run make old-test-torchft")
    monkeypatch.delenv("THESEUS_AGENT")
    save_tiny_model(tmp_path / "model")
    options = ["--model", tmp_path / "model", "--output", tmp_path, "--rate", "30mbit", "--steps", "30"]
    done = subprocess.run(
        [sys.executable, EXAMPLE / "launch.py", *options], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "all 4 replicas have equal weights" in done.stdout and "replicas 3 loss" in done.stdout
    assert (tmp_path / "report.html").exists()


@pytest.mark.timeout(900)
@pytest.mark.exhaustive
def test_the_process_group_tests_of_torchft_pass_in_place_of_gloo(tmp_path, monkeypatch):
    pytest.importorskip("torchft", reason="torchft is missing: run make old-test-torchft")
    monkeypatch.delenv("THESEUS_AGENT")
    monkeypatch.setenv("THESEUS_REPLACE_GLOO", "1")
    command = [sys.executable, "-m", "unittest", "torchft.process_group_test"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "go through Theseus" in done.stderr and "stay on gloo" not in done.stderr
