"""Runs each source in a thread of its own, so that a driver that hangs stops neither the agent nor the others."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from theseus_py import _core
from theseus_py.agent.hardware.judges.cluster import Facts
from theseus_py.agent.hardware.judges.symptoms import Part
from theseus_py.agent.hardware.readers.nvml import LIBRARY
from theseus_py.agent.hardware.sources import Gpus, Job, Nics, Result, Source, Traffic
from theseus_py.errors import TheseusError
from theseus_py.finding import Finding
from theseus_py.healing.layout import NicInfo

__all__ = ["HardwareWatch"]

_log = logging.getLogger(__name__)
_LEAD_SECONDS = 0.1  # a reading begins this long before the full second, at which the host sends its pulse
_CPU_SHARE = 0.01  # of a core, for each thread
_LONGEST_PAUSE_SECONDS = 30.0
# Counted in pulses, which also stop while the whole job is suspended.
_HUNG_PULSES = 60
_LINGER_PULSES = 5  # after the last rank, to see the fault that has killed it


class _Poller(threading.Thread):
    """The event loop replaces `job`, and the thread `result`. Neither is ever changed in place."""

    def __init__(self, source: Source, job: Job) -> None:
        super().__init__(name=f"hardware-{type(source).__name__.lower()}", daemon=True)
        self._source, self.job, self.result = source, job, Result({})
        self.ended = threading.Event()
        self.pulses = 0  # since the last result
        with contextlib.suppress(RuntimeError):  # at a limit on threads, the job goes without
            self.start()

    def run(self) -> None:
        has_failed, cost = False, 0.0
        while not self.ended.is_set():
            began = time.thread_time()
            try:
                self.result = self._source.read(time.monotonic(), self.job)
            except Exception:
                if not has_failed:
                    _log.exception("%s cannot be read", self.name)
                self.result, has_failed = Result({}), True
            self.pulses = 0
            cost += (time.thread_time() - began - cost) / 10
            pause = min(max(cost / _CPU_SHARE, 0.5), _LONGEST_PAUSE_SECONDS)
            self.ended.wait(pause + -(time.time() + pause + _LEAD_SECONDS) % 1)
        self._source.close()


class HardwareWatch:
    """The event loop's side. No method waits."""

    def __init__(self, sysfs: Path = Path("/sys"), nvml: str = LIBRARY) -> None:
        self._sysfs, self._nvml = sysfs, nvml
        self._pollers: list[_Poller] = []
        self._pages: dict[tuple[int, int | None], _core.FlowPage | None] = {}
        self._idle_pulses = 0

    def follow(self, ranks: Mapping[int, int | None], nics: Sequence[NicInfo], usual: float) -> None:
        """Call it at each pulse. `ranks` has the descriptor of each pid's flow page. `usual` is as in `Job`."""
        self._idle_pulses = 0 if ranks else self._idle_pulses + 1
        if self._idle_pulses > _LINGER_PULSES:
            self.close()
        self._pages = {rank: self._pages.get(rank) or _open(rank[1]) for rank in ranks.items()}
        pages = tuple(page for page in self._pages.values() if page is not None)
        is_whole = len(pages) == len(ranks) and 0 not in ranks  # all ranks in other pid namespaces have the pid 0
        job = Job(frozenset(ranks), tuple(nic for nic in nics if nic.name != "lo"), pages if is_whole else (), usual)
        for poller in self._pollers:
            poller.job = job
            poller.pulses += 1
        if ranks and not self._pollers:
            self._pollers = [_Poller(each, job) for each in (Nics(self._sysfs), Traffic(self._sysfs), Gpus(self._nvml))]

    def report(self, host: str, used: Collection[str]) -> tuple[tuple[Finding, ...], Facts]:
        """Returns the latest findings and facts of the GPUs, and of the NICs that the job has `used`."""
        if not self._pollers:
            return (), Facts()
        nics, traffic, gpus = (poller.result for poller in self._pollers)
        _, traffic_hangs, gpus_hang = (poller.pulses > _HUNG_PULSES for poller in self._pollers)
        if traffic_hangs:  # an outdated "shared" would excuse a slow NIC
            traffic = Result({})
        findings = [
            part.finding(host, kind, text)
            for result in (nics, traffic, gpus)
            for part, symptoms in result.symptoms.items()
            if part.gpu or part.nic in used
            for kind, text in symptoms.items()
        ]
        if gpus_hang and gpus.symptoms:
            findings.append(Part().finding(host, "gpu_unresponsive", "has stopped answering queries"))
        devices = *(each for each in nics.facts.devices if each.part.nic in used), *gpus.facts.devices
        return tuple(findings), Facts(devices, traffic.facts.addresses, traffic.facts.paths)

    def close(self) -> None:
        """Ends the threads and forgets what they have seen. Later ranks start new ones."""
        for poller in self._pollers:
            poller.ended.set()
        self._pollers = []


def _open(descriptor: int | None) -> _core.FlowPage | None:
    try:
        return None if descriptor is None else _core.FlowPage(descriptor)
    except TheseusError:  # of another build
        return None
