"""`theseus report`: what happened in a job, as a page and a few lines. Also serves the page for `theseus top --web`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from theseus_py.cli.console import Failure, say, warn
from theseus_py.cli.jobs import agent_of
from theseus_py.settings import record_folder, setting

_PAGE = Path("theseus-report.html")


def register(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("report")(report)


def report(
    file: Annotated[
        Path | None,
        typer.Argument(help="A job's record (default: the newest in THESEUS_RECORD_DIR).", metavar="[FILE]"),
    ] = None,
    job: Annotated[str, typer.Option("--job", help="Take the newest record of this job.", metavar="NAME")] = "",
    page: Annotated[
        Path | None,
        typer.Option("--output", "-o", help=f"Where to write the page (default: {_PAGE}).", metavar="FILE"),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, and write a page only with --output.")] = False,
) -> None:
    """Report on a job, running or ended: what to repair, step times, and an estimate of the time that healing saved.

    Prints a summary, and writes one HTML page that needs no network.
    """
    if file is not None and job:
        raise ValueError("give a file or --job, not both")
    write_report(file or _newest(job), page or (None if as_json else _PAGE), as_json=as_json, earlier=file is None)


def write_report(file: Path, page: Path | None, *, as_json: bool = False, earlier: bool = False) -> None:
    """Prints the text or JSON for a record, and writes its page. Raises ValueError and OSError.

    earlier: whether to add the faults of the job's earlier runs in the same folder
    """
    from theseus_py.report.data import report_data
    from theseus_py.report.page import page_of
    from theseus_py.report.reader import read
    from theseus_py.report.runs import earlier_runs
    from theseus_py.report.summary import Summary
    from theseus_py.report.text import text_of

    record = read(file)
    summary = Summary(record, earlier_runs(file, record.job) if earlier else None)
    if page is not None and (page.suffix == ".jsonl" or (page.exists() and page.samefile(file))):
        raise ValueError(f"the page would take the place of a record, {page}: give --output another name")
    if as_json:
        print(json.dumps(report_data(summary), indent=2))
    else:
        for line in text_of(summary):
            say(line)
    if page is None:
        return
    try:
        page.write_text(page_of(summary), encoding="utf-8")
    except OSError as error:
        raise ValueError(f"cannot write {page} (--output): {error.strerror}") from error
    if not as_json:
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

    return newest_record(default_folder(), job)


def default_folder() -> Path:
    """Returns where jobs leave their records. Raises ValueError."""
    folder = record_folder()
    if folder is None:
        raise ValueError("jobs leave no record while THESEUS_RECORD_DIR is off: unset it, or name a file")
    return folder
