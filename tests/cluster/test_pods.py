"""Jobs run in pods and sandboxes, and say once where they are slower. The cases are in pods.py."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize(
    "case",
    [
        "dead_ends_are_no_rails",
        "ipv6_pods",
        "only_link_local_addresses",
        "one_host_outlives_its_address",
        "shared_memory_is_refused",
        "one_host_of_two_lacks_shared_memory",
        "other_calls_are_refused",
        "ranks_of_two_users",
        "netlink_is_refused",
        "proc_is_hidden",
        "agents_meet_by_the_rails_of_their_ranks",
        pytest.param("gloo_habits", marks=pytest.mark.exhaustive),
    ],
)
def test_case(case: str, tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("NCCL_", "GLOO_"))}
    command = [sys.executable, str(Path(__file__).with_name("pods.py")), case, str(tmp_path)]
    done = subprocess.run(
        command, env={**environment, "OMP_NUM_THREADS": "1"}, capture_output=True, text=True, timeout=240, check=False
    )
    assert done.returncode == 0, done.stderr
