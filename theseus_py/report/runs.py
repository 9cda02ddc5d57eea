"""Finds the runs in folders of records. Each host of a run may have left a copy."""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from theseus_py.report.history import History, Run
from theseus_py.report.reader import job_of, read, written

__all__ = ["earlier_runs", "history_of"]

_MOST_EARLIER_RUNS = 20
_OPENING_LINES = 64  # the first list of hosts is among them
_LINE_START_BYTES = 4096
_HOSTS = re.compile(rb'\{"kind": ?"hosts", ?"time"')


def history_of(paths: Sequence[Path], job: str, repaired: Mapping[str, float]) -> History:
    """Returns that of the records and folders in `paths`, of one job or of all. Raises ValueError."""
    files: list[Path] = []
    for path in paths:
        if not (path.is_dir() or path.is_file()):
            raise ValueError(f"{path} is neither a record nor a folder of records")
        files += _records_in(path) if path.is_dir() else [path]
    runs, problems = _read_runs(_by_run(files, job))
    if not (runs := [run for run in runs if job in ("", run.job)]):
        where = paths[0] if len(paths) == 1 else f"these {len(paths)} places"
        way_out = problems[0] if problems else "name the folder that THESEUS_RECORD_DIR had where the jobs ran"
        raise ValueError(f"there is no record{f' of job {job!r}' if job else ''} in {where}: {way_out}")
    return History(runs, problems, repaired)


def earlier_runs(file: Path, job: str) -> History:
    """Returns the history of a job without its newest run, which is in `file`, from the records in that folder."""
    by_run = [copies for copies in _by_run(_records_in(file.parent), job) if file.resolve() not in copies]
    by_run.sort(key=lambda copies: -written(copies[0]))
    runs, problems = _read_runs(by_run[:_MOST_EARLIER_RUNS])
    if len(by_run) > _MOST_EARLIER_RUNS:
        problems.append(f"only the last {_MOST_EARLIER_RUNS} of {len(by_run):,} were read")
    return History((run for run in runs if run.job == job), problems)


def _records_in(folder: Path) -> list[Path]:
    try:
        return sorted(file for file in folder.iterdir() if file.suffix == ".jsonl" and file.is_file())
    except OSError as error:
        raise ValueError(f"cannot list the records in {folder}: {error.strerror}") from error


def _by_run(files: Iterable[Path], job: str) -> list[list[Path]]:
    """Returns the copies of each run, the longest first, since a host that fails leaves a short one."""
    copies: defaultdict[object, list[Path]] = defaultdict(list)
    for file in dict.fromkeys(each.resolve() for each in files):
        # A file without a readable header may be of any job. An empty one has only just been begun.
        if ((name := job_of(file)) in (job, None) or not job) and _size(file):
            copies[name, _identity(file)].append(file)
    return [sorted(each, key=_size, reverse=True) for each in copies.values()]


def _identity(file: Path) -> object:
    """All copies have the same first list of hosts, with the same time. A file without one stands for itself."""
    with contextlib.suppress(OSError), file.open("rb") as stream:
        for _ in range(_OPENING_LINES):
            if _HOSTS.match(start := stream.readline(_LINE_START_BYTES)):
                return start.strip()
    return file


def _size(file: Path) -> int:
    with contextlib.suppress(OSError):  # an agent may have removed it meanwhile
        return file.stat().st_size
    return 0


def _read_runs(by_run: Iterable[Sequence[Path]]) -> tuple[list[Run], list[str]]:
    """Returns the runs, and a sentence for each file that was not read whole."""
    runs, problems = [], []
    for copies in by_run:
        for file in copies:
            try:
                record = read(file)
            except (OSError, ValueError) as error:
                problems.append(f"{file}: {error.strerror}" if isinstance(error, OSError) else str(error))
                continue
            if record.left_out:
                problems.append(f"{file}: some lines were left out, which 'theseus report' names")
            runs.append(Run.of(record))
            break
    return runs, problems
