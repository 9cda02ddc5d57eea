"""The steps of a cluster check that each host takes alone with its GPUs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace

import msgspec

from theseus_py.agent.hardware.judges import symptoms
from theseus_py.agent.hardware.judges.cluster import Device
from theseus_py.check.cluster.advice import VERDICTS
from theseus_py.check.cluster.hosts import Gpu, Host
from theseus_py.check.cluster.judges.gpus import Usual, slow_gpus, usual_rates
from theseus_py.check.cluster.state import GPU_PARTS, PROBES, State, left_out
from theseus_py.check.gpu.parts import BUDGET, Plan, parts_of
from theseus_py.check.row import BAD, GOOD, Row
from theseus_py.check.runner import Outcome, Part, run_parts
from theseus_py.finding import Finding
from theseus_py.report.words import count

__all__ = ["check_kernels", "check_thoroughly", "measure_gpus"]

_RETESTS = 2
_GPUS_IN_LIMIT = 4
_FAILS = "gpu_fails"


def _by_process(hosts: Sequence[Host]) -> dict[int, tuple[Host, list[Gpu]]]:
    found: dict[int, tuple[Host, list[Gpu]]] = {}
    for host in hosts:
        for gpu in host.gpus:
            found.setdefault(gpu.rank, (host, []))[1].append(gpu)
    return found


_Place = tuple[int, int]  # a GPU's launched process and ordinal


def _place(gpu: Gpu) -> _Place:
    return gpu.rank, gpu.ordinal


class _Measuring:
    def __init__(self, state: State) -> None:
        self._state, self._processes = state, _by_process(state.hosts)
        self._late: set[_Place] = set()
        self._failed: set[_Place] = set()
        self.usual: Usual = {}
        self.devices: dict[str, list[Device]] = defaultdict(list)
        self.notes: dict[str, None] = {}

    def measure(self, *, of_links: bool) -> None:
        """A GPU is measured again if it seems slow, or if the process has ended before its result."""
        state, slow, fresh = self._state, set[_Place](), Usual()
        seconds = state.limit * max(1, *(len(gpus) / _GPUS_IN_LIMIT for _, gpus in self._processes.values()))
        for attempt in range(1 + _RETESTS):
            step, due = [], []
            for rank, (host, gpus) in self._processes.items():
                working = [gpu for gpu in gpus if _place(gpu) not in self._failed and (gpu.rates or not of_links)]
                gpus = [
                    gpu for gpu in working if _place(gpu) in slow or ("peer" if of_links else "memory") not in gpu.rates
                ]
                if gpus and len(working) > of_links:
                    arguments = {"ordinals": [gpu.ordinal for gpu in gpus]}
                    arguments |= {"peers": [gpu.ordinal for gpu in working]} if of_links else {}
                    function = "links" if of_links else "alone"
                    step.append(
                        (rank, Part("GPUs", f"{GPU_PARTS}.rates", function, seconds, arguments, state.on_kernels))
                    )
                    due.append((host, gpus))
            if not step:
                return
            for (host, gpus), outcome in zip(due, state.control.run(step, seconds), strict=True):
                self._take(host, gpus, outcome, is_last=attempt == _RETESTS)
            # The first results are the reference, and later ones can only clear a GPU.
            fresh |= {key: rate for key, rate in usual_rates(state.hosts).items() if key not in self.usual}
            self.usual |= fresh
            slow = {_place(gpu) for gpu, _ in slow_gpus(state.hosts, fresh)}

    def _take(self, host: Host, gpus: list[Gpu], outcome: Outcome, *, is_last: bool) -> None:
        """The rows come in the order of the GPUs, so a failure is that of the first one without a row."""
        for gpu, row in zip(gpus, outcome.rows, strict=False):
            if row.verdict == BAD:
                self._take_failure(host, gpu, row.note, is_last=is_last)
                return
            if not gpu.rates:
                self.devices[host.name] += msgspec.convert(row.values["devices"], list[Device])
                part = symptoms.Part(gpu=gpu.pci)
                self._state.add(part.finding(host.name, *each) for each in row.values["symptoms"].items())
            self.notes[row.note] = None
            gpu.rates |= {name: max(rate, gpu.rates.get(name, 0.0)) for name, rate in row.values["rates"].items()}

    def _take_failure(self, host: Host, gpu: Gpu, why: str, *, is_last: bool) -> None:
        """The time may have gone to a slow start or to other GPUs, so a first timeout only gets another try."""
        if why.startswith("killed after") and _place(gpu) not in self._late and not is_last:
            self._late.add(_place(gpu))
            return
        self._failed.add(_place(gpu))
        text = f"GPU {gpu.pci} of host {host.name} fails its measurement: {why}"
        self._state.add([Finding(_FAILS, "fault", text, host.name, gpu=gpu.pci)])


def measure_gpus(state: State) -> Iterator[Row]:
    """Links are measured only between GPUs that work alone, so that a broken one does not fail its peers."""
    measuring = _Measuring(state)
    measuring.measure(of_links=False)
    measuring.measure(of_links=True)
    state.add_links(measuring.devices)
    state.add(finding for _, finding in slow_gpus(state.hosts, measuring.usual))
    state.pool(_FAILS)
    if any(len({gpu.rank for gpu in host.gpus}) > 1 for host in state.hosts):
        measuring.notes["links are not measured between GPUs that no process sees together"] = None
    gpus = [gpu for host in state.hosts for gpu in host.gpus]
    measured, notes = sum(bool(gpu.rates) for gpu in gpus), "; ".join(filter(None, measuring.notes))
    yield Row("GPUs", f"{measured} of {count(len(gpus), 'GPU')} measured", GOOD if measured else BAD, note=notes)


def check_kernels(state: State) -> Iterator[Row]:
    """Leaves the verdicts that later jobs go by. A host whose kernels fail is not excluded, as NCCL may work there."""
    ranks = list(_by_process(state.usable_hosts))
    if state.is_emulated or not ranks:
        yield left_out(VERDICTS, "it needs a host without a fault, with GPUs that are not emulated")
        return
    seconds = 3 * state.limit  # for listing the GPUs, for their check, and for another check that holds them
    part = Part(VERDICTS, f"{PROBES}.data", "on_own_gpus", seconds, {"time_limit": state.limit})
    outcomes = state.control.run([(rank, part) for rank in ranks], seconds)
    what = "every kind of call on Theseus's kernels"
    failure = state.failure_of(VERDICTS, what, ranks, outcomes)
    yield failure or Row(VERDICTS, what, note="the verdicts are kept for later jobs")


def check_thoroughly(state: State) -> Iterator[Row]:
    """Runs on one host, because it examines the kernels and the driver, which are the same on all."""
    gpus = next((host.gpus for host in state.usable_hosts if host.gpus), [])
    rows: list[Row] = []
    if gpus and gpus[0].rank == state.control.rank:
        plan = Plan(state.is_emulated, quick=False, gpus=sum(gpu.rank == gpus[0].rank for gpu in gpus))
        parts = [replace(part, environment={**state.on_kernels, **part.environment}) for part in parts_of(plan)]
        run_parts(parts, BUDGET, rows.append, lambda part, number: None)
    for each in state.control.gather(rows, list[Row]):
        yield from each
