"""`theseus report` and the server of `theseus top --web`."""

from __future__ import annotations

import http.client
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from process.agents import eventually
from unit.report.records import opening, whole, write

from theseus_py.cli import main
from theseus_py.report.server import Server

THESEUS = [sys.executable, "-c", "from theseus_py.cli import main; main()"]


def report(*arguments: object) -> object:
    with pytest.raises(SystemExit) as ended:
        main(["report", *map(str, arguments)])
    return ended.value.code


def test_the_text_leads_with_what_is_wrong_and_names_stay_text(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = write(tmp_path / "job.jsonl", whole("[red]x\x1b[2J", "b\nRepair\u202e"))
    assert report(file, "-o", tmp_path / "page.html") == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].startswith(r"NIC eth1 of b\nRepair\u202e was slow, and the job healed around it.")
    assert lines[2].startswith(r"Job         [red]x\x1b[2J: 2 hosts, 2 ranks, 4 NICs; 30 s from")
    assert "Time saved  about 20 s (5 s if computation hides all traffic)" in lines
    assert all(line.isprintable() for line in lines)
    assert "<script" not in (tmp_path / "page.html").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("absent.jsonl", "No such file"),
        (".", "Is a directory"),
        ("/dev/null", "it is empty"),
        ("record --job train", "not both"),
        ("record -o record", "the place of a record"),
        ("record -o absent/page.html", "cannot write absent/page.html"),
    ],
)
def test_bad_arguments_get_a_sentence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], arguments: str, message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "record", whole())
    assert report(*arguments.split()) == 2
    assert message in capsys.readouterr().err


def test_top_serves_the_newest_record_on_loopback_to_its_own_names(tmp_path: Path) -> None:
    job = f"web-{os.getpid()}"
    file = write(tmp_path / "job.jsonl", whole(job))
    top = subprocess.Popen(
        [*THESEUS, "top", "--web", "--job", job],
        env={**os.environ, "THESEUS_RECORD_DIR": str(tmp_path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler) and None,
    )
    try:
        found = re.search(r"at http://127\.0\.0\.1:(\d+)/", top.stdout.readline())
        assert found, top.stderr.read()

        def get(host: str, path: str = "/") -> tuple[int, bool]:
            connection = http.client.HTTPConnection("127.0.0.1", int(found[1]), timeout=60)
            connection.request("GET", path, headers={"Host": host})
            with connection.getresponse() as answer:
                return answer.status, job in answer.read().decode()

        for host in ("127.0.0.1", "LOCALHOST:9000", "[::1]:1"):
            assert get(host) == (200, True)
        for host in ("site.example", "localhost.example", "127.0.0.1.example:80", "localhost@site.example", ""):
            assert get(host) == (403, False)
        assert get("localhost", f"/{file.name}") == (404, False)
        top.send_signal(signal.SIGINT)
        assert "showing the newest record" in top.communicate(timeout=60)[1]
        assert top.returncode == 130
    finally:
        top.kill()


def test_a_port_in_use_is_named(tmp_path: Path) -> None:
    file = write(tmp_path / "job.jsonl", opening())
    with Server(file, "127.0.0.1", 0, 1.0) as first, pytest.raises(ValueError, match=r"--port.*in use"):
        Server(file, "127.0.0.1", first.server_address[1], 1.0)


def test_the_server_goes_on_to_the_next_run_of_the_job(tmp_path: Path) -> None:
    os.utime(first := write(tmp_path / "first.jsonl", whole(nic="before")), (1, 1))
    with Server(first, "127.0.0.1", 0, 1.0) as server:
        assert b"NIC before" in server.page()
        write(tmp_path / "second.jsonl", whole(nic="after"))
        eventually(lambda: b"NIC after" in server.page(), "the page shows the second run")
