"""One agent's recorder, beside a Raft group whose state the test sets."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from theseus_py.agent.ipc.server import Client, Server
from theseus_py.agent.ipc.wire import Frame, Kind, Packer
from theseus_py.agent.raft.members import Members
from theseus_py.agent.recording import file as files
from theseus_py.agent.recording import recorder as module
from theseus_py.agent.recording.history import History
from theseus_py.agent.recording.messages import START, Pulse
from theseus_py.agent.recording.meter import Meter
from theseus_py.agent.recording.narrator import dated
from theseus_py.agent.state import StateFolder
from theseus_py.record import Event


@pytest.fixture
def recorder(tmp_path, monkeypatch):
    """That of host a, the leader of a, b and c."""
    monkeypatch.setattr(module, "record_folder", lambda: tmp_path / "records")
    monkeypatch.setattr(files, "_WAIT_SECONDS", 60)
    members = Members.of(b"s" * 16, [(host, f"10.0.0.{ord(host)}:1") for host in "abc"])
    replica = SimpleNamespace(is_leader=True, has_quorum=True, leader="a")
    agent = SimpleNamespace(job="job", host="a", members=members, replica=replica)
    made = module.Recorder(agent, StateFolder(tmp_path / "state", "job", "a"), list)
    yield made
    made.close()


def test_a_new_leader_writes_only_after_a_majority_has_said_what_it_has(recorder):
    now = time.monotonic()
    recorder._open(now)
    recorder._take("a", Pulse("a"))
    assert not recorder._leads(now)
    recorder._take("b", Pulse("b", has=(5.0, 0)))
    assert not recorder._leads(now)
    recorder._take("b", Pulse("b", has=START))
    assert recorder._leads(now) and recorder._leads(now + 100)


def test_only_hosts_that_a_census_has_not_counted_leave_without_being_lost(recorder, monkeypatch):
    released, agent = [], recorder._agent
    monkeypatch.setattr(recorder._narrator, "release", lambda hosts, *_: released.extend(hosts))
    recorder._follow_members()
    agent.members, agent.left_by = replace(agent.members, census=1, counted=frozenset("ab")).without("bc"), ()
    recorder._follow_members()
    assert released == ["c"]


@pytest.mark.parametrize("is_leader_first", [False, True])
def test_a_warning_is_written_once_with_and_without_a_leader(recorder, is_leader_first):
    now, history = time.monotonic() + 100, History()
    history.add(1.0, msgspec.json.encode(dated(Event(1.0, "warning", "on host b, no quorum", "b"))))
    recorder._open(now)
    recorder._agent.replica.has_quorum = False
    steps = [lambda: recorder._note_troubles(now, ("no quorum",)), lambda: recorder._take("b", history.after(START))]
    for step in steps[::-1] if is_leader_first else steps:
        step()
    recorder._file.close()
    assert recorder._file.path.read_text().count("no quorum") == 1


def test_an_earlier_file_that_hangs_is_given_up_and_a_hanging_file_is_a_problem(recorder, tmp_path, monkeypatch):
    old, answers, read = tmp_path / "records" / "old.jsonl", threading.Event(), Path.read_bytes

    def hanging(path):
        if path == old:
            answers.wait(60)
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", hanging)
    recorder._state.save("record", str(old))
    recorder._open(0.0)
    assert recorder.describe()["record"] == str(old) and not recorder.describe()["record_problem"]
    monkeypatch.setattr(files, "_HANG_SECONDS", 0.0)
    assert recorder.describe()["record_problem"] == f"{old} does not answer"
    recorder._open(1000.0)
    answers.set()
    recorder._file.close()
    assert recorder._file.path != old and b'"header"' in recorder._file.path.read_bytes()
    assert not recorder.describe()["record_problem"]


@pytest.mark.parametrize(("payload", "is_told"), [(b"", False), (Packer().u32(Kind.NEWS).take(), True)])
def test_news_go_only_to_a_rank_that_knows_them(payload, is_told):
    async def first_client():
        ours, theirs = socket.socketpair()
        with ours, theirs:
            client, meter = Client(ours), Meter()
            Server._call_page(None, client, Frame(Kind.CALL_PAGE, payload))
            client.calls = SimpleNamespace(counters=lambda: (0, 0, 0))
            meter.follow([client])
            return meter.first_client()

    assert (asyncio.run(first_client()) is not None) == is_told
