"""The file of a job's record: writing it through faults, pruning old ones, and reading a released one."""

from __future__ import annotations

import errno
import json
import os
import threading
from pathlib import Path

import msgspec
import pytest
from process.agents import eventually

from theseus_py.agent.recording import file as files
from theseus_py.record import AnyLine, Header
from theseus_py.report.reader import read

EPOCH = 1.8e9


def test_a_full_disk_delays_lines_but_neither_loses_nor_tears_one(tmp_path, monkeypatch):
    path, write, has_failed = tmp_path / "new" / "record.jsonl", os.write, threading.Event()
    room = [5]

    def full(descriptor, data):
        if threading.current_thread().name != "record" or has_failed.is_set():
            return write(descriptor, data)
        if room:
            return write(descriptor, data[: room.pop()])
        has_failed.set()
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "write", full)
    monkeypatch.setattr(files, "_WAIT_SECONDS", 60)
    record = files.RecordFile(path)
    record.append(b"the first line")
    assert has_failed.wait(60)
    record.append(b"the second")
    record.close()
    assert path.read_bytes() == b"the first line\nthe second\n" and not record.problem


def test_lines_of_a_write_that_fails_only_at_its_close_are_not_doubled(tmp_path, monkeypatch):
    path, close, has_failed = tmp_path / "record.jsonl", os.close, threading.Event()

    def over_quota(descriptor):
        close(descriptor)
        if threading.current_thread().name == "record" and not has_failed.is_set():
            has_failed.set()
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(os, "close", over_quota)
    monkeypatch.setattr(files, "_WAIT_SECONDS", 60)
    record = files.RecordFile(path)
    record.append(b"one")
    assert has_failed.wait(60)
    record.close()
    assert path.read_bytes() == b"one\n" and not record.problem


def test_a_folder_that_cannot_be_made_is_a_problem_and_no_error(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "_WAIT_SECONDS", 60)
    (tmp_path / "home").touch()
    record = files.RecordFile(tmp_path / "home" / "records" / "a.jsonl")
    record.append(b"line")
    record.close()
    assert "cannot be written (Not a directory)" in record.problem


def test_a_restarted_agent_continues_after_the_last_whole_line(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "_WAIT_SECONDS", 60)
    monkeypatch.setattr(files, "_GLANCE_SECONDS", 60)
    (path := tmp_path / "a.jsonl").write_bytes(b"one\ntwo\nthr")
    record = files.RecordFile(path)
    assert record.earlier() == [b"one", b"two"]
    record.append(b"three")
    record.close()
    assert path.read_bytes() == b"one\ntwo\nthree\n"


def test_a_removed_file_begins_with_its_header_again(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "_WAIT_SECONDS", 60)
    monkeypatch.setattr(files, "_GLANCE_SECONDS", 60)
    (path := tmp_path / "a.jsonl").write_bytes(b"header\none\n")
    record = files.RecordFile(path)
    record.earlier()
    path.unlink()
    record.append(b"two")
    record.close()
    assert path.read_bytes() == b"header\ntwo\n"


@pytest.mark.parametrize(("is_shared", "takes_over"), [(True, False), (True, True), (False, False)])
def test_a_shared_folder_gets_a_second_copy_only_when_the_first_ends(tmp_path, monkeypatch, is_shared, takes_over):
    monkeypatch.setattr(files, "_WAIT_SECONDS", 60)
    other, record = files.new_path(tmp_path, "job", "a", EPOCH), files.RecordFile(tmp_path / "b.jsonl")
    other.write_text("header\none\n" if is_shared else "")  # an empty one is left by a full disk
    record.append(b"header")
    eventually(record.path.exists, "the file begins")
    record.defer_to(other.name)
    record.append(b"one")
    eventually(lambda: record.in_use == (other if is_shared else record.path), "it has looked")
    if takes_over:
        record.defer_to("")
    record.append(b"two")
    record.close()
    assert record.path.exists() == (takes_over or not is_shared)
    assert not record.path.exists() or record.path.read_bytes() == b"header\none\ntwo\n"


@pytest.mark.parametrize("chosen", ["other", "own", "none"])
def test_a_copy_that_may_not_be_needed_is_not_begun(tmp_path, monkeypatch, chosen):
    monkeypatch.setattr(files, "_CHOICE_SECONDS", 3600)
    paths = {name: files.new_path(tmp_path, "job", name, EPOCH) for name in ("other", "own")}
    record, other = files.RecordFile(paths["own"], may_defer=True), files.RecordFile(paths["other"])
    for each in (record, other):
        each.append(b"header")
    other.close()
    assert not record.path.exists()
    if chosen in paths:
        record.defer_to(paths[chosen].name)
        eventually(lambda: record.in_use.exists(), "it follows the choice")
    record.close()
    assert record.path.exists() == (chosen != "other")


def test_old_and_surplus_records_go_but_no_other_file(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "KEPT_FILES", 3)

    def made(age: float, path: Path | None = None) -> Path:
        path = path or files.new_path(tmp_path, "../a job", "host", EPOCH)
        path.write_bytes(msgspec.json.encode(Header(EPOCH, 1, "../a job", "host")) + b"\n")
        os.utime(path, (EPOCH - age, EPOCH - age))
        return path

    kept = {made(60), made(86400), made(99 * 86400, tmp_path / "mine.jsonl")}
    kept.add(made(99 * 86400, tmp_path / f"KEEP-{made(31 * 86400).name}"))
    files.prune(tmp_path, EPOCH)
    assert set(tmp_path.iterdir()) == kept
    running = {made(10) for _ in range(3)}
    files.prune(tmp_path, EPOCH)
    assert len(set(tmp_path.iterdir()) - running) == 3  # the day-old one has gone


def test_a_stored_record_of_version_1_keeps_every_field():
    stored = Path(__file__).parents[2] / "released" / "f63a826" / "record-1.jsonl"
    for line in stored.read_bytes().splitlines():
        assert json.loads(msgspec.json.encode(msgspec.json.decode(line, type=AnyLine))) == json.loads(line)
    record = read(stored)
    assert record.ended and not record.left_out and list(record.hosts) == ["host0", "host1", "host2"]
    assert [each.what for each in record.events] == [
        "slow",
        "healed",
        "restored",
        "network",
        "lost",
        "joined",
        "warning",
    ]
