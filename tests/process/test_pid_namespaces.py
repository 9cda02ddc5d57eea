"""Ranks of one host in pid namespaces of their own, as in containers: each is process 1, and no pid names a peer."""

from __future__ import annotations

import os
import subprocess

import pytest
from gpu_machine.system import gpu_settings
from process.processes import Ranks

# Without address randomisation a rank that reads itself by mistake finds memory at its peer's addresses.
CONTAINER = ["unshare", "--pid", "--fork", "--kill-child", *(["-Ur"] if os.getuid() else []), "setarch", "-R"]


@pytest.mark.parametrize("memory", ["private", "shared", "gpu"])
def test_ranks_that_are_all_process_one_exchange_the_right_data(memory: str) -> None:
    try:
        subprocess.run([*CONTAINER, "true"], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("cannot create pid namespaces: install util-linux and run as root")
    environment = {"THESEUS_AGENT": "off"}
    if memory == "gpu":
        environment |= gpu_settings(1)
    with Ranks("namespace_bodies.exchange", 2, environment=environment, launcher=CONTAINER, memory=memory) as ranks:
        assert [(each["pid"], each["values"]) for each in ranks.wait_for("result")] == [(1, [22.0])] * 2
