"""Separates jobs of different users that claim the same name, so that users can only affect their own jobs."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from itertools import count
from typing import NamedTuple

__all__ = ["LONGEST_NAME", "NAME_PATTERN", "Claim", "JobNames", "is_job_name"]

LONGEST_NAME = 128
#: Any text without control characters.
NAME_PATTERN = r"^[^\x00-\x1f\x7f-\x9f]+\Z"


def is_job_name(text: str) -> bool:
    """Whether a job can have this name."""
    return len(text) <= LONGEST_NAME and re.match(NAME_PATTERN, text) is not None


class Claim(NamedTuple):
    """What identifies a job: the name that its processes ask for, and the user who runs them."""

    name: str
    user: str


class JobNames:
    """Gives each job a name of its own: the one it asks for if that is free, else NAME@USER.

    reserved: names that only a certain user gets
    """

    def __init__(self, reserved: Mapping[str, str] | None = None) -> None:
        self._reserved = reserved or {}
        self._names: dict[Claim, str] = {}
        self._taken: set[str] = set()

    def name_of(self, claim: Claim, preferred: str | None = None) -> str:
        """Returns the job's name, which stays until the job ends. `preferred` is tried in place of the claimed one."""
        if claim not in self._names:
            name, attempts = preferred or claim.name, count(1)
            while name in self._taken or self._reserved.get(name, claim.user) != claim.user:
                suffix = f"@{claim.user}" + (f".{attempt}" if (attempt := next(attempts)) > 1 else "")
                name = claim.name[: LONGEST_NAME - len(suffix)] + suffix
            self._names[claim] = name
            self._taken.add(name)
        return self._names[claim]

    def keep(self, alive: Collection[Claim]) -> None:
        """Frees the names of all other jobs."""
        self._names = {claim: name for claim, name in self._names.items() if claim in alive}
        self._taken = set(self._names.values())
