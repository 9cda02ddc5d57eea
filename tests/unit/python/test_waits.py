"""A wait for a process that is stopped ends with an error (docs/internals/waits.md)."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import secrets
import socket
from pathlib import Path

import pytest

from theseus_py import check
from theseus_py.agent.client import AgentConnection
from theseus_py.agent.raft import verify
from theseus_py.errors import RemoteError, Timeout


def test_a_command_gives_up_on_an_agent_whose_backlog_is_full() -> None:
    name = f"\0backlog-test-{secrets.token_hex(8)}"
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as first:
        listener.bind(name)
        listener.listen(0)
        first.connect(name)
        with pytest.raises(RemoteError, match="does not answer; resume it"):
            AgentConnection(name, hello_seconds=0.05)


def test_a_check_names_the_lock_that_another_keeps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check, "_LOCK_SECONDS", 0.0)
    machine = check.Machine("", "", str(tmp_path), [check.Gpu("", "GPU-0", str(tmp_path / "verdict"), None)], "")
    with (tmp_path / "GPU-0.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(check.CheckError, match=r"another check still holds .*GPU-0\.lock"):
            check.check(machine, 0.01)
    assert not (tmp_path / "verdict").exists()


def test_a_late_verifier_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        with contextlib.closing(verify.Verifier()) as verifier:
            with monkeypatch.context() as patch, pytest.raises(Timeout, match="publish it again"):
                patch.setattr(verify, "_VERIFY_SECONDS", 0.005)
                await verifier.fault_of(b"", "AllReduce", -1)
            assert "not a plan" in str(await verifier.fault_of(b"", "AllReduce", -1))

    asyncio.run(scenario())
