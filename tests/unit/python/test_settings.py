"""Python sees the settings that the library sees, also those of ~/.nccl.conf."""

from __future__ import annotations

import os
import subprocess
import sys
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest

from theseus_py.agent.ipc.server import bind
from theseus_py.agent.ipc.wire import socket_name

Run = Callable[..., str]
THESEUS = "from theseus_py.cli import main; main()"
JOB = f"from-file-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Runs Python code in a home whose settings file names the job. Returns all that it prints."""
    lines = [f"THESEUS_JOB_ID={JOB}", "THESEUS_JOIN_SECRET=hunter2", "THESEUS_HOST=filed"]
    (tmp_path / ".nccl.conf").write_text("\n".join(lines))
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("THESEUS_", "NCCL_"))}

    def run(code: str, *arguments: str, **variables: str) -> str:
        environment = {**clean, "HOME": str(tmp_path), "COLUMNS": "200", "THESEUS_AGENT": "off", **variables}
        command = [sys.executable, "-c", code, *arguments]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
        return done.stdout + done.stderr

    return run


@pytest.mark.slow
def test_run_keeps_the_name_of_the_file_unless_the_environment_has_one(run: Run) -> None:
    assert f"THESEUS_JOB_ID={JOB} " in run(THESEUS, "run", "--dry-run", "true")
    assert "THESEUS_JOB_ID=mine " in run(THESEUS, "run", "--dry-run", "true", THESEUS_JOB_ID="mine")


@pytest.mark.parametrize("command", ["diagnose", "status"])
@pytest.mark.slow
def test_a_command_looks_for_the_job_of_the_file_unless_it_is_given_one(run: Run, command: str) -> None:
    assert f"no agent of job '{JOB}'" in run(THESEUS, command)
    assert "no agent of job 'named'" in run(THESEUS, command, "--job", "named")


def test_agent_serves_the_job_of_the_file(run: Run) -> None:
    taken = bind(socket_name(JOB, "here"))
    assert taken is not None
    with taken:
        assert f"job '{JOB}' has an agent" in run(THESEUS, "agent", "--host", "here")


def test_perf_names_the_host_of_the_file(run: Run) -> None:
    assert "filed" in run(THESEUS, "perf", "all_reduce", "-b", "8", "-e", "8", RANK="0", WORLD_SIZE="1")


@pytest.mark.parametrize(
    "code",
    [
        "from theseus_common.step_reports import _job\nfrom theseus_py.progress import steps\n"
        "print(_job(steps.reporter.environment()))",
        "from theseus_py import Communicator, launch\n"
        "launch.exchange_unique_id = lambda place, create: print(place.job) or create()\n"
        "Communicator.from_env().destroy()",
    ],
    ids=["step", "from_env"],
)
def test_a_program_belongs_to_the_job_of_the_file(run: Run, code: str) -> None:
    assert run(code, RANK="0", WORLD_SIZE="1").strip("/\n") == JOB


def test_the_placeholder_of_a_secret_is_never_taken_for_it(run: Run) -> None:
    code = "from theseus_py import settings; print(settings.environment().get('THESEUS_JOIN_SECRET'))"
    assert run(code) == "None\n"
    assert run(code, THESEUS_JOIN_SECRET="mine") == "mine\n"


@pytest.mark.parametrize(
    ("name", "wrong", "right"),
    [
        ("THESEUS_NICS", "eth9", "lo"),
        ("NCCL_SOCKET_IFNAME", "=eth9", "lo"),
        ("THESEUS_HEARTBEAT_TIMEOUT", "soon", "20"),
    ],
)
def test_a_setting_that_has_failed_can_be_corrected(run: Run, name: str, wrong: str, right: str) -> None:
    code = f"""
import os, pytest, theseus_py
with pytest.raises(Exception, match="{name}"):
    theseus_py.init_all(2)
os.environ["{name}"] = "{right}"
print(len(theseus_py.init_all(2)), "ranks with", theseus_py.settings.setting("{name}"))
"""
    assert f"2 ranks with {right}" in run(code, **{name: wrong})
