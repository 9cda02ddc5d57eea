"""examples/09_torchft with a tiny model: a replica dies and comes back under a slow NIC, and the record says so."""

import subprocess
import sys
from pathlib import Path

import pytest
from cluster.test_finetune import save_tiny_model

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "09_torchft"


@pytest.mark.timeout(600)
@pytest.mark.slow
def test_all_replicas_end_with_equal_weights(tmp_path, monkeypatch):
    pytest.importorskip("torchft", reason="torchft is missing: pip install '.[torchft]'")
    monkeypatch.delenv("THESEUS_AGENT")
    save_tiny_model(tmp_path / "model")
    options = ["--model", tmp_path / "model", "--output", tmp_path, "--rate", "30mbit", "--steps", "30"]
    done = subprocess.run(
        [sys.executable, EXAMPLE / "launch.py", *options], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "all 4 replicas have equal weights" in done.stdout and "replicas 3 loss" in done.stdout
    assert (tmp_path / "report.html").exists()
