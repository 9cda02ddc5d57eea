"""`theseus report`: what happened in a job, as a page and a few lines. Also serves the page for `theseus top --web`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from theseus_py.cli.console import Failure, say, warn
from theseus_py.cli.jobs import agent_of
from theseus_py.settings import record_folder, setting


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("report")(report)


def report(
    file: Annotated[
        Path | None,
        typer.Argument(help="A job's record (default: the newest in THESEUS_RECORD_DIR).", metavar="[FILE]"),
    ] = None,
    job: Annotated[str, typer.Option("--job", help="Take the newest record of this job.", metavar="NAME")] = "",
    page: Annotated[Path, typer.Option("--output", "-o", help="Where to write the page.", metavar="FILE")] = Path(
        "theseus-report.html"
    ),
) -> None:
    """Report on a job, running or ended: what to repair, step times, and an estimate of the time that healing saved.

    Prints a summary, and writes one HTML page that needs no network.
    """
    if file is not None and job:
        raise ValueError("give a file or --job, not both")
    write_report(file or _newest(job), page)


def write_report(file: Path, page: Path) -> None:
    """Prints the text for a record, and writes its page. Raises ValueError and OSError."""
    from theseus_py.report.page import page_of
    from theseus_py.report.reader import read
    from theseus_py.report.summary import Summary
    from theseus_py.report.text import text_of

    summary = Summary(read(file))
    if page.suffix == ".jsonl" or (page.exists() and page.samefile(file)):
        raise ValueError(f"the page would take the place of a record, {page}: give --output another name")
    for line in text_of(summary):
        say(line)
    try:
        page.write_text(page_of(summary), encoding="utf-8")
    except OSError as error:
        raise ValueError(f"cannot write {page} (--output): {error.strerror}") from error
    say(f"The whole report: {page}")


def serve(job: str, address: str, port: int, seconds: float) -> None:
    """Serves the page of a running job until interrupted."""
    from theseus_py.report.server import Server

    file = _followed(job)
    with Server(file, address, port, seconds) as server:
        if not server.is_loopback:
            warn(f"everyone who reaches {address} can read the page, without a password")
        say(f"Following {file} at {server.url} (Ctrl-C ends this)")
        server.serve_forever()


def _followed(job: str) -> Path:
    """The record of this host's agent. A login node has no agent, but may share the folder with the job's hosts."""
    try:
        with agent_of(job) as agent:
            status = agent.status()
    except Failure as failure:
        try:
            file = _newest(job or setting("THESEUS_JOB_ID"))
        except ValueError as error:
            raise Failure(f"{failure}; and {error}") from error
        warn(f"{failure}; showing the newest record")
        return file
    return Path(status["record"]) if status.get("record") else _newest(status["job"])


def _newest(job: str) -> Path:
    from theseus_py.report.reader import newest_record

    folder = record_folder()
    if folder is None:
        raise ValueError("jobs leave no record while THESEUS_RECORD_DIR is off: unset it, or name a file")
    return newest_record(folder, job)
