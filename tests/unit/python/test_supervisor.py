"""The process supervisor's own guarantees. test_spawn.py and cluster/test_jobs.py test it through its users."""

from __future__ import annotations

import contextlib
import os
import signal

import pytest

from theseus_common.supervisor import Supervisor


def test_a_child_that_floods_its_pipe_cannot_defeat_the_timeout() -> None:
    with contextlib.closing(Supervisor()) as supervisor:
        child = supervisor.start(["yes", "x" * 1000], capture=["stdout"])
        assert supervisor.wait_until(lambda: child.last_lines, 60)
        assert supervisor.join(0.05) is None and supervisor.running() == [0]
    assert child.process.poll() == -signal.SIGKILL


def test_a_session_is_killed_with_its_grandchildren() -> None:
    with contextlib.closing(Supervisor()) as supervisor:
        child = supervisor.start(["sh", "-c", "sleep 600 & echo up; wait"], capture=["stdout"], start_new_session=True)
        assert supervisor.wait_until(lambda: child.last_lines, 60)
        supervisor.stop()
        assert supervisor.wait_until(lambda: not supervisor.is_reading, 60)  # the grandchild held the pipe


def test_a_signal_outranks_an_exit_code_as_the_cause() -> None:
    with contextlib.closing(Supervisor()) as supervisor:
        for script in ("exit 0", "echo broken >&2; exit 3", "kill -9 $$"):
            supervisor.start(["sh", "-c", script], capture=["stderr"])
        assert supervisor.wait_until(lambda: not supervisor.running(), 60)
        assert supervisor.first_failure() is supervisor.children[2]
        assert supervisor.children[1].exit_reason() == "exit code 3, last output: broken"


def test_a_failed_start_leaks_no_descriptor() -> None:
    before = set(os.listdir("/proc/self/fd"))
    with contextlib.closing(Supervisor()) as supervisor, pytest.raises(FileNotFoundError):
        supervisor.start(["no-such-program"], capture=["stdout"])
    assert len(os.listdir("/proc/self/fd")) <= len(before)


def test_a_child_that_outlives_its_kill_is_named_and_left_behind(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with contextlib.closing(Supervisor()) as supervisor, monkeypatch.context() as patch:
        child = supervisor.start(["sleep", "600"])
        patch.setattr("theseus_common.supervisor._REAP_SECONDS", 0.01)
        patch.setattr(child, "signal", lambda _: None)
        supervisor.stop()
        assert f"process {child.process.pid} was killed but has not exited" in capsys.readouterr().err
