"""The output of `theseus check` for a cluster: its progress, its summary and its two files."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec
import typer

from theseus_common.console import printable
from theseus_py.check.cluster.advice import headline
from theseus_py.check.cluster.control import Control
from theseus_py.check.cluster.page import page_of
from theseus_py.check.cluster.result import Result
from theseus_py.check.cluster.steps import check_cluster
from theseus_py.check.row import BAD, GOOD, Row
from theseus_py.cli.console import Failure, out, say, styled
from theseus_py.errors import TheseusError
from theseus_py.finding import Finding
from theseus_py.launch import Place

_STYLES = {GOOD: "green", BAD: "red", "fault": "red"}
_SUFFIXES = (".html", ".json")


def _line(word: str, text: str) -> None:
    say(styled("  ", (f"{word}:", _STYLES.get(word, "yellow")), f" {printable(text)}"))


class _Progress:
    """Keeps the files current, because a launcher kills all processes at once when a host fails."""

    def __init__(self, is_shown: bool, page: Path, data: Path) -> None:
        self._is_shown, self._page, self._data = is_shown, page, data

    def begins(self, doing: str, so_far: Result) -> None:
        if self._is_shown:
            say(f"{doing} ...")
            out.file.flush()
            with contextlib.suppress(Failure):  # the last attempt tells
                _write(so_far, self._page, self._data)

    def has_ended(self, rows: list[Row], findings: list[Finding]) -> None:
        if self._is_shown:
            for row in rows:
                _line(row.verdict, row.in_words() if len(rows) == 1 else f"{row.part}: {row.in_words()}")
            for finding in findings:
                _line(finding.severity, finding.text)


def _obstacle(page: Path, data: Path) -> str:
    """Is looked for first, so that minutes of measuring are not lost."""
    if not os.access(page.parent, os.W_OK | os.X_OK) or not page.parent.is_dir():
        return f"{page.parent.absolute()} is no folder that can be written to"
    bad = (each for each in (page, data) if each.exists() and not (each.is_file() and os.access(each, os.W_OK)))
    return next((f"{each} cannot be replaced" for each in bad), "")


def check_and_report(place: Place | None, time_limit: float, output: Path, *, is_thorough: bool) -> None:
    """Only the first launched process prints and writes. Raises Failure, or exits with 1 unless the check passes."""
    name = str(output.with_suffix("") if output.suffix in _SUFFIXES else output)
    page, data = (Path(name + suffix) for suffix in _SUFFIXES)
    try:
        control = Control(place, time_limit)
        obstacle = control.gather(_obstacle(page, data) if control.rank == 0 else "", str)[0]
    except TheseusError as error:
        raise Failure(f"the processes of the check could not meet: {error.message}") from error
    try:
        if obstacle:
            raise Failure(f"{obstacle}: name another place with --output", exit_code=2)
        result = check_cluster(control, time_limit, _Progress(control.rank == 0, page, data), is_thorough=is_thorough)
        if control.rank == 0:
            _summarise(result)
            _write(result, page, data)
            say(f"The details are in {page} and {data}.")
            out.file.flush()
        elif result.error:  # the first process may be the lost one
            raise Failure(result.error)
    finally:
        with contextlib.suppress(TheseusError):
            control.close()
    if not result.passed:
        raise typer.Exit(1)


def _summarise(result: Result) -> None:
    say("")
    say(styled((f"{headline(result)}.", "bold")))
    if result.error:
        _line(BAD, result.error)
    for finding in result.findings:
        _line(finding.severity, finding.text)
    for row in result.failed_parts:
        _line(BAD, f"{row.part}: {row.in_words()}")
    if result.exclude:
        say(f"Leave these hosts out: --exclude={printable(','.join(result.exclude))}")
    if result.command:
        say(f"Run your job with: {result.command}")
    say(result.reason)


def _write(result: Result, page: Path, data: Path) -> None:
    try:
        _replace(data, msgspec.json.format(msgspec.json.encode(result)) + b"\n")
        _replace(page, page_of(result).encode())
    except OSError as error:
        raise Failure(f"cannot write {page} and {data}: {error.strerror}; name another place with --output") from error


def _replace(file: Path, contents: bytes) -> None:
    unfinished = file.with_name(f"{file.name}.{os.getpid()}")
    try:
        unfinished.write_bytes(contents)
        unfinished.replace(file)
    finally:
        unfinished.unlink(missing_ok=True)
