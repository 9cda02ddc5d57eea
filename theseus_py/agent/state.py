"""The agent's persistent state: one folder per job and host, private to the user.

<state>/<job>/<host>/
members.json     the member list and the job's secret
addresses.json   where the other agents listen, beyond what that list says
ranks.json       the local ranks, by which a restarted agent tells a live job from a dead one
port             the port for the other agents
record           the path of the job's record, which a restarted agent continues
raft/            the journal
log              the log, of which the ranks read a copy (csrc/base/shared_log.h)
bodies/          plans by hash
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from theseus_py.agent.ipc.wire import name_hash
from theseus_py.errors import InvalidUsage, SystemError_

__all__ = ["StateFolder", "is_alive", "plain_name", "start_time", "state_root"]

_ADVICE = "set THESEUS_STATE_DIR to a new folder inside one that this user can write"


def state_root(setting: str = "") -> Path:
    """Returns the folder of this user's jobs: the setting's, else the first usual one that this user can have.

    In a container the variables often name folders that are missing, read-only or root's.
    """
    own = f"theseus-{os.getuid()}"
    if setting:
        with contextlib.suppress(OSError):
            if Path(setting).lstat().st_mode & stat.S_ISVTX:  # for all users, like /tmp
                return Path(setting) / own
        return Path(setting)
    usual = [
        Path(os.environ.get("XDG_RUNTIME_DIR", "")) / "theseus",
        *(Path(os.environ.get(name, "")) / own for name in ("TMPDIR", "TEMP", "TMP")),
        *(Path(folder) / own for folder in ("/tmp", "/var/tmp", "/dev/shm")),
        Path(os.environ.get("HOME", "")) / ".theseus-state",
    ]
    return next((root for root in usual if root.is_absolute() and _can_have(root)), Path("/tmp") / own)


def _can_have(root: Path) -> bool:
    try:
        _check(root)
    except FileNotFoundError:
        return os.access(root.parent, os.W_OK | os.X_OK)
    except (OSError, InvalidUsage):
        return False
    return os.access(root, os.W_OK)


class StateFolder:
    """The folder of one job and host. Writes are atomic, by renaming a new file."""

    def __init__(self, root: Path, job: str, host: str) -> None:
        """Creates the folder.

        Raises InvalidUsage if a parent is not private to the user, and SystemError_ on failure.
        """
        self.root = root
        self.job_folder = root / f"{plain_name(job)}-{name_hash(job, ''):016x}"
        self.path = self.job_folder / f"{plain_name(host)}-{name_hash(job, host):016x}"
        try:
            root.mkdir(mode=0o700, parents=True, exist_ok=True)
            _check(root)
            for folder in (self.job_folder, self.path, self.bodies, self.raft):
                folder.mkdir(mode=0o700, exist_ok=True)
                _check(folder)
        except OSError as error:
            raise SystemError_(f"the agent cannot keep its state in {root} ({error}); {_ADVICE}") from error

    @property
    def log(self) -> Path:
        return self.path / "log"

    @property
    def raft(self) -> Path:
        return self.path / "raft"

    @property
    def bodies(self) -> Path:
        return self.path / "bodies"

    def load(self, name: str) -> Any:
        """Returns a saved value; None if it is missing or unreadable."""
        try:
            return json.loads((self.path / name).read_text())
        except (OSError, ValueError, RecursionError):
            return None

    def save(self, name: str, value: Any) -> None:
        """Saves a value under a name. Raises OSError."""
        temporary = self.path / f"{name}.new"
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "w") as file:
            json.dump(value, file)
        temporary.replace(self.path / name)

    def forget(self, *, keep_plans: bool = False) -> None:
        """Empties the folder: what is there belongs to a log that is over."""
        for entry in list(self.path.iterdir()):
            if keep_plans and entry == self.bodies:
                continue
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry, ignore_errors=True)
            else:
                entry.unlink(missing_ok=True)
        self.bodies.mkdir(mode=0o700, exist_ok=True)
        self.raft.mkdir(mode=0o700, exist_ok=True)

    def remove(self) -> None:
        """Removes the folder, and those above it that are empty then."""
        shutil.rmtree(self.path, ignore_errors=True)
        for folder in (self.job_folder, self.root):
            with contextlib.suppress(OSError):
                folder.rmdir()

    def save_ranks(self, pids: Iterable[int]) -> None:
        """Notes which processes this agent serves."""
        self.save("ranks.json", {str(pid): start_time(pid) for pid in pids})

    def belongs_to_living(self) -> bool:
        """Returns whether a process that an earlier agent served here still runs."""
        ranks = self.load("ranks.json")
        return isinstance(ranks, dict) and any(
            pid.isdecimal() and len(pid) < 10 and is_alive(int(pid), started) for pid, started in ranks.items()
        )


def start_time(pid: int) -> int:
    """Returns when a process started, in the kernel's ticks since boot; 0 where there is none."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return 0
    fields = text[text.rindex(")") + 2 :].split()
    return 0 if fields[0] in ("Z", "X") else int(fields[19])


def is_alive(pid: int, started: object) -> bool:
    """Returns whether the process with this pid and start time still runs. The start time guards against pid reuse."""
    return isinstance(started, int) and started > 0 and start_time(pid) == started


def plain_name(name: str) -> str:
    """Returns a readable file name. What follows it must make it unique."""
    return "".join(c if c.isalnum() or c in "._" else "-" for c in name)[:40].lstrip(".") or "-"


def _check(folder: Path) -> None:
    status = folder.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise InvalidUsage(
            f"{folder} is not a folder of this user alone (owner {status.st_uid}, mode {status.st_mode & 0o777:o}): "
            f"{_ADVICE}"
        )
