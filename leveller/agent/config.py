"""The jobs file, in which an operator describes jobs. Jobs with LEVELLER_JOB are found without it."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from leveller.agent.jobs import JobFacts
from leveller.jobs.processes import Rule
from leveller.tracker.source import format_of
from leveller.wire import Gpus, Name, Positive, Seconds
from theseus_common.files import naming, read_toml

__all__ = ["Config", "JobEntry", "read_config"]

_MAX_BYTES = 1 << 20


class JobEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One [[job]]: its `name`, its log, and the rules for its processes if they do not set LEVELLER_JOB."""

    name: Name
    log: str | None = None
    format: str = "auto"
    command: str | None = None
    cgroup: str | None = None
    pid: int | None = None
    port: int | None = None
    weight: Positive = 1.0
    gpus: Gpus = 1
    compute: Seconds | None = None
    communicate: Seconds | None = None
    ideal: Positive | None = None
    user: str | None = None


class _File(msgspec.Struct, forbid_unknown_fields=True):
    job: list[JobEntry] = []


@dataclass(frozen=True)
class Config:
    """The validated content of a jobs file."""

    jobs: dict[str, JobEntry] = field(default_factory=dict)

    def rules(self) -> list[Rule]:
        """Returns the rules for finding processes."""
        return [
            Rule(each.name, each.command, each.cgroup, each.pid, each.port)
            for each in self.jobs.values()
            if (each.command, each.cgroup, each.pid, each.port) != (None,) * 4
        ]

    def users(self) -> dict[str, str]:
        """Returns the names of jobs that are reserved, each with its user."""
        return {each.name: each.user for each in self.jobs.values() if each.user is not None}

    def facts(self) -> dict[str, JobFacts]:
        """Returns what is known of jobs beforehand."""
        return {
            each.name: JobFacts(each.weight, each.gpus, each.compute, each.communicate, each.ideal)
            for each in self.jobs.values()
        }


def read_config(file: Path | None) -> Config:
    """Reads a jobs file; no file means an empty configuration. Raises ValueError or OSError."""
    if file is None:
        return Config()
    with naming(file):
        config = Config()
        for each in read_toml(file, _File, _MAX_BYTES).job:
            format_of(each.format)
            if config.jobs.setdefault(each.name, each) is not each:
                raise ValueError(f"two jobs have one name: {each.name}")
        config.rules()
    return config
