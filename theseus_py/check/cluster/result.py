"""What a cluster check has found. Encoded as JSON, it is the file that docs/reference/files.md describes."""

from __future__ import annotations

import msgspec

from theseus_py.check.cluster.hosts import Host
from theseus_py.check.row import BAD, Row
from theseus_py.finding import Finding

__all__ = ["LIBRARIES", "Assumption", "Result", "Timing"]

LIBRARIES = {"nccl": "NCCL alone", "plugin": "theseus run", "kernels": "Theseus's kernels"}


class Timing(msgspec.Struct):
    """The seconds of one collective over all GPUs, by the keys of LIBRARIES."""

    collective: str
    bytes: int
    ranks: int
    seconds: dict[str, float] = {}


class Assumption(msgspec.Struct):
    """A constant of a model beside the cluster's median, in `unit`: "B/s" or "s". None: not measured."""

    name: str
    unit: str
    assumed: float
    measured: float | None


class Result(msgspec.Struct, kw_only=True):
    """`parts` has one row for each part of the check. `error` says why it has ended early, if it has."""

    format: str = "theseus-cluster-check"
    version: int = 1
    theseus: str
    time: float
    seconds: float = 0.0
    passed: bool = False
    error: str = ""
    exclude: list[str] = []
    command: str = ""
    reason: str = ""
    findings: list[Finding] = []
    parts: list[Row] = []
    timings: list[Timing] = []
    assumptions: list[Assumption] = []
    hosts: list[Host] = []

    @property
    def faults(self) -> list[Finding]:
        return [finding for finding in self.findings if finding.severity != "note"]

    @property
    def failed_parts(self) -> list[Row]:
        return [row for row in self.parts if row.verdict == BAD]

    @property
    def faulty_hosts(self) -> set[str]:
        return {finding.host for finding in self.faults} - {""}

    def row_of(self, part: str) -> Row | None:
        """Returns a part's first row."""
        return next((row for row in self.parts if row.part == part), None)
