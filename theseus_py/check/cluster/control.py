"""How the launched processes of a check start parts together and share their outcomes."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

import msgspec
import numpy as np

from theseus_py import Communicator, _core, settings
from theseus_py.check.runner import Outcome, Part, Seat, run_together, whole_groups
from theseus_py.check.worker import FIXED_SCHEDULES
from theseus_py.launch import Place

__all__ = ["Control", "Step"]

T = TypeVar("T")
Step = Sequence[tuple[int, Part]]  # each part with the launched process that runs it

_WITHOUT_ADAPTATION = {
    **FIXED_SCHEDULES,
    "THESEUS_TUNE_FILE": "",
    "THESEUS_TRACE": "",
    "THESEUS_JOB_LOG": "",
}
# With failover, these messages pass a dead NIC. Each step has its own time limit, so a wait for it needs none.
_OF_CONTROL = {
    **_WITHOUT_ADAPTATION,
    "THESEUS_DEVICE": "host",
    "THESEUS_NET": "tcp",
    "THESEUS_FAILOVER": "1",
    "THESEUS_NIC_RATE": "0",
    "THESEUS_TIMEOUT": "0",
}


class Control:
    """All launched processes call the same methods in the same order. These raise TheseusError once one is lost."""

    def __init__(self, place: Place | None, patience: float) -> None:
        """Waits `patience` seconds for the others, unless THESEUS_INIT_TIMEOUT is set."""
        self.rank = place.rank if place else 0
        self.agent = settings.setting("THESEUS_AGENT")  # the user's, which the library forgets in the join
        self._communicator = _join(patience) if place and place.ranks > 1 else None
        # A part must not meet the ranks or agents of a job, nor leave a record that `theseus history` would count.
        self.job = f"check-{self.gather(os.urandom(8).hex(), str)[0]}"
        self._base: dict[str, str | None] = {
            **_WITHOUT_ADAPTATION,
            "THESEUS_JOB_ID": self.job,
            "THESEUS_RECORD_DIR": "off",
            "THESEUS_METRICS_PORT": "0",
            "NCCL_COMM_ID": None,
            "MASTER_ADDR": place.address if place else None,
        }

    def gather(self, own: T, kind: type[T]) -> list[T]:
        """Returns the value of each process, by rank."""
        encoded = msgspec.msgpack.encode(own)
        if self._communicator is None:
            return [msgspec.msgpack.decode(encoded, type=kind)]
        sizes = np.empty(self._communicator.ranks, np.int64)
        self._communicator.all_gather(np.array([len(encoded)], np.int64), sizes)
        blocks = np.empty((sizes.size, sizes.max()), np.uint8)
        self._communicator.all_gather(np.frombuffer(encoded.ljust(sizes.max()), np.uint8), blocks)
        return [msgspec.msgpack.decode(blocks[rank, :size].data, type=kind) for rank, size in enumerate(sizes)]

    def run(self, step: Step, seconds: float) -> list[Outcome]:
        """Runs the parts at the same time, and returns the outcomes in their order."""
        own = [replace(part, environment={**self._base, **part.environment}) for at, part in step if at == self.rank]
        outcomes = run_together(own, seconds, self._exchange if any(part.seat for _, part in step) else None)
        by_rank = [iter(each) for each in self.gather(outcomes, list[Outcome])]
        return [next(by_rank[rank]) for rank, _ in step]

    def _exchange(self, ready: list[tuple[Seat, str]]) -> Mapping[str, str]:
        return whole_groups([offer for each in self.gather(ready, list[tuple[Seat, str]]) for offer in each])

    def close(self) -> None:
        """Waits for all, because a launcher may kill the others when the first one exits with an error."""
        if self._communicator is not None:
            self._communicator.barrier()
            self._communicator.destroy()


def _join(patience: float) -> Communicator:
    """The library keeps the settings of its first communicator, and the parts inherit the user's."""
    changes = _OF_CONTROL | (
        {"THESEUS_INIT_TIMEOUT": str(patience)} if settings.is_default("THESEUS_INIT_TIMEOUT") else {}
    )
    before = {name: os.environ[name] for name in changes if name in os.environ}
    os.environ.update(changes)
    try:
        _core.reload_settings()
        return Communicator.from_env(name="check", host_memory=True)
    finally:
        for name in changes:
            del os.environ[name]
        os.environ.update(before)
