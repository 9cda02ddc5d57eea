"""Where schedules come from: our synthesiser, and a folder that an outside solver writes to."""

from __future__ import annotations

import contextlib
import importlib
import queue
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from resccl import Plan, fabric, synthesis
from resccl.cli.source import PLAN_FILES, load_plan
from theseus_py.anytime.verdicts import Target, placement_of, targets_of

# A schedule is tried down to this fraction of the size that it was made for.
_SMALLEST_SHARE = 16
_SOLVERS = ("scipy.optimize", "scipy.sparse.csgraph")


@dataclass(frozen=True)
class Proposal:
    """A schedule to try."""

    label: str
    plan: Plan
    policy: str = ""
    predicted: float | None = None
    bound: float | None = None


@dataclass(frozen=True)
class Skipped:
    """A file that holds no schedule for the job."""

    label: str
    reason: str


class Source(Protocol):
    """Anything that finds schedules for a job."""

    def poll(self, status: dict[str, Any], busy: set[str]) -> Iterator[Proposal | Skipped]:
        """Yields what is new. `busy` has the collectives with a schedule that still waits for its first trial."""

    @property
    def exhausted(self) -> bool:
        """Whether nothing more will come."""


class Synthesiser:
    """Runs `resccl.synthesis` for each collective that the job turns out to use, on a thread each."""

    def __init__(
        self, topology_file: Path | None, ranks: int | None, collective: str | None, size: int | None, root: int
    ) -> None:
        self._links = None if topology_file is None else fabric.load(topology_file)
        self._wanted = ranks, collective, size
        self._root = root
        self._threads: dict[str, threading.Thread] = {}
        self._found: queue.SimpleQueue[Proposal | Exception] = queue.SimpleQueue()
        self._newest: dict[str, Proposal] = {}  # by collective; each is better than the last, so one is enough
        # For a small cluster this takes longer than the search, and can be done while the job's agent starts.
        with contextlib.suppress(ImportError):  # the search names the remedy
            for module in _SOLVERS:
                importlib.import_module(module)

    def poll(self, status: dict[str, Any], busy: set[str]) -> Iterator[Proposal]:
        for target in targets_of(status, *self._wanted):
            if target.collective not in self._threads:
                links = fabric.for_job(target.topology, self._links)
                thread = threading.Thread(target=self._search, args=(links, target), daemon=True)
                self._threads[target.collective] = thread
                thread.start()
        while not self._found.empty():
            found = self._found.get()
            if isinstance(found, Exception):
                raise found
            self._newest[found.plan.collective] = found
        for collective in self._newest.keys() - busy:
            yield self._newest.pop(collective)

    @property
    def exhausted(self) -> bool:
        ended = not any(thread.is_alive() for thread in self._threads.values())
        return bool(self._threads) and ended and self._found.empty() and not self._newest

    def _search(self, links: fabric.Fabric, target: Target) -> None:
        policy = f"hosts == {target.topology.hosts} and bytes >= {target.size // _SMALLEST_SHARE}"
        try:
            for result in synthesis.synthesise(links, target.collective, target.size, root=self._root):
                self._found.put(Proposal(result.plan.name, result.plan, policy, result.seconds, result.bound_seconds))
        except Exception as error:
            self._found.put(error)


class Folder:
    """Reads each schedule file of a folder once it has stopped changing, and again whenever it is rewritten."""

    exhausted = False

    def __init__(self, path: Path, ranks: int | None) -> None:
        if not path.is_dir():
            raise ValueError(f"{path} is not a folder: create it, and let the solver write its schedules there")
        self._path = path
        self._ranks = ranks
        self._seen: dict[Path, tuple[int, int]] = {}
        self._read: dict[Path, tuple[int, int]] = {}

    def poll(self, status: dict[str, Any], busy: set[str]) -> Iterator[Proposal | Skipped]:
        placed = placement_of(status, self._ranks)
        before, self._seen = self._seen, dict(self._versions())
        if placed is None:
            return
        topology = placed[1]
        for path, version in sorted(self._seen.items(), key=lambda each: each[1]):
            if version != before.get(path) or version == self._read.get(path):
                continue
            self._read[path] = version
            try:
                loaded = load_plan(path, topology)
            except (ValueError, OSError) as error:
                yield Skipped(path.name, str(error))
                continue
            if loaded.plan.ranks == topology.ranks:
                yield Proposal(path.stem, loaded.plan, loaded.size_policy)
            else:
                yield Skipped(path.name, f"it is for {loaded.plan.ranks} ranks, not {topology.ranks}; see --ranks")

    def _versions(self) -> Iterator[tuple[Path, tuple[int, int]]]:
        for path in self._path.glob("[!.]*"):
            try:
                found = path.stat()
            except OSError:  # the solver has renamed it meanwhile
                continue
            if path.suffix.lower() in PLAN_FILES and path.is_file() and found.st_size:
                yield path, (found.st_mtime_ns, found.st_size)
