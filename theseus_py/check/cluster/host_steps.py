"""The steps of a cluster check that each host takes alone: its inventory, and its GPUs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace

import msgspec

from theseus_py import _core, check
from theseus_py.agent.hardware.judges import symptoms
from theseus_py.agent.hardware.judges.cluster import Device
from theseus_py.check.cluster.advice import VERDICTS
from theseus_py.check.cluster.hosts import Gpu, Host, Nic
from theseus_py.check.cluster.judges.equipment import judge_equipment
from theseus_py.check.cluster.judges.gpus import slow_gpus
from theseus_py.check.cluster.state import GPU_PARTS, PROBES, State
from theseus_py.check.gpu.parts import BUDGET, Plan, parts_of
from theseus_py.check.row import BAD, GOOD, Row
from theseus_py.check.runner import Outcome, Part, run_parts
from theseus_py.finding import Finding
from theseus_py.report.words import count
from theseus_py.settings import setting

__all__ = ["check_kernels", "check_thoroughly", "measure_gpus", "take_inventory"]

_RETESTS = 2


def _hosts(state: State) -> list[Host]:
    ranks = defaultdict(list)
    for rank, each in enumerate(state.control.gather((_core.host_identity(), _core.host_name()), tuple[str, str])):
        ranks[each].append(rank)
    names = Counter(name for _, name in ranks)  # containers of one machine may share theirs
    return [Host(name if names[name] == 1 else f"{name} (rank {its[0]})", its) for (_, name), its in ranks.items()]


def take_inventory(state: State) -> Iterator[Row]:
    """Every launched process takes part, because each may see other NICs and GPUs."""
    state.result.hosts = _hosts(state)
    places = [(host, rank) for host in state.hosts for rank in host.ranks]
    of_all_ranks = {"THESEUS_NICS": setting("THESEUS_NICS").replace(";", ",")}
    parts = [Part("inventory", f"{PROBES}.inventory", kind, state.limit, {}, of_all_ranks) for kind in ("nics", "gpus")]
    outcomes = state.control.run([(rank, part) for _, rank in places for part in parts], state.limit)
    devices: dict[str, list[Device]] = {}
    versions = set()
    for (host, rank), nics, gpus in zip(places, outcomes[::2], outcomes[1::2], strict=True):
        for what, outcome in (("NICs", nics), ("GPUs", gpus)):
            if outcome.failure and host.name not in state.result.faulty_hosts:
                text = f"host {host.name} cannot list its {what}: {outcome.failure}"
                state.add([Finding("no_inventory", "fault", text, host.name)])
        if not nics.failure:
            devices[host.name] = _take_nics(state, host, nics.rows[0])
        if not gpus.failure and _take_gpus(state, host, rank, gpus.rows[0]):
            versions.add(gpus.rows[0].values["nccl"])
    state.nccl = "" if "" in versions else ", ".join(sorted(versions))
    listed = [host for host in state.hosts if host.name not in state.result.faulty_hosts]
    state.add(judge_equipment(listed))
    state.add_links(devices)
    yield Row("inventory", _describe(state.hosts))


def _take_nics(state: State, host: Host, row: Row) -> list[Device]:
    known = {nic.name: nic for nic in (*host.nics, *msgspec.convert(row.values["nics"], list[Nic]))}
    host.nics, host.no_rdma = list(known.values()), row.values["no_rdma"]
    state.samples["copy"].append(row.values["copy"])
    return msgspec.convert(row.values["devices"], list[Device])


def _take_gpus(state: State, host: Host, rank: int, row: Row) -> bool:
    """Each GPU belongs to the first process that sees it. Returns whether this one sees any."""
    seen, known = msgspec.convert(row.values["gpus"], list[Gpu]), {gpu.pci for gpu in host.gpus}
    host.gpus += [msgspec.structs.replace(gpu, rank=rank) for gpu in seen if gpu.pci not in known]
    host.driver = row.values["driver"] or host.driver
    state.is_emulated |= row.values["is_emulated"]
    return bool(seen)


def _describe(hosts: Sequence[Host]) -> str:
    nics = [nic for host in hosts for nic in host.nics]
    gpus = Counter(gpu.name for host in hosts for gpu in host.gpus)
    transport = "RDMA" if nics and all(nic.port for nic in nics) else "TCP"
    names = ", ".join(f"{number} x {name}" for name, number in gpus.items()) or "no GPU"
    return f"{count(len(hosts), 'host')}, {count(len(nics), 'NIC')} with {transport}, {names}"


def _by_process(state: State) -> dict[int, tuple[Host, list[Gpu]]]:
    found: dict[int, tuple[Host, list[Gpu]]] = {}
    for host in state.hosts:
        for gpu in host.gpus:
            found.setdefault(gpu.rank, (host, []))[1].append(gpu)
    return found


def measure_gpus(state: State) -> Iterator[Row]:
    """GPUs that seem slow are measured again, so that one disturbance names none."""
    processes = _by_process(state)
    devices: dict[str, list[Device]] = defaultdict(list)
    due = {rank: gpus for rank, (_, gpus) in processes.items()}
    for _ in range(1 + _RETESTS):
        if not due:
            break
        step = []
        for rank, gpus in due.items():
            arguments = {"ordinals": [gpu.ordinal for gpu in gpus], "peers": _working(state, *processes[rank])}
            step.append((rank, Part("GPUs", f"{GPU_PARTS}.rates", "measure", state.limit, arguments, state.on_kernels)))
        for (rank, gpus), outcome in zip(due.items(), state.control.run(step, state.limit), strict=True):
            _take_rates(state, processes[rank][0], gpus, outcome, devices)
        slow = {id(gpu) for gpu, _ in slow_gpus(state.hosts)}
        due = {}
        for rank, (host, gpus) in processes.items():
            working = _working(state, host, gpus)
            if again := [gpu for gpu in gpus if gpu.ordinal in working and (id(gpu) in slow or not gpu.rates)]:
                due[rank] = again
    state.add_links(devices)
    state.add(finding for _, finding in slow_gpus(state.hosts))
    gpus = [gpu for host in state.hosts for gpu in host.gpus]
    yield Row("GPUs", f"{sum(bool(gpu.rates) for gpu in gpus)} of {count(len(gpus), 'GPU')} measured")


def _working(state: State, host: Host, gpus: Sequence[Gpu]) -> list[int]:
    failed = {each.gpu for each in state.result.faults if each.kind == "gpu_fails" and each.host == host.name}
    return [gpu.ordinal for gpu in gpus if gpu.pci not in failed]


def _take_rates(state: State, host: Host, gpus: list[Gpu], outcome: Outcome, devices: dict[str, list[Device]]) -> None:
    """The rows come in the order of the GPUs, so a failure is that of the first one without a row."""
    for gpu, row in zip(gpus, outcome.rows, strict=False):
        if row.verdict == BAD:
            text = f"GPU {gpu.pci} of host {host.name} fails its measurement: {row.note}"
            state.add([Finding("gpu_fails", "fault", text, host.name, gpu=gpu.pci)])
            return
        if not gpu.rates:
            devices[host.name] += msgspec.convert(row.values["devices"], list[Device])
            state.add(symptoms.Part(gpu=gpu.pci).finding(host.name, *each) for each in row.values["symptoms"].items())
        gpu.rates = {name: max(rate, gpu.rates.get(name, 0.0)) for name, rate in row.values["rates"].items()}


def _leave_verdict(time_limit: float) -> Outcome:
    try:
        machine = check.survey()
        failure = check.check(machine, time_limit).reason if machine else ""
    except check.CheckError as error:
        failure = str(error)
    return Outcome([Row(VERDICTS, "", BAD, note=failure)] if failure else [])


def check_kernels(state: State) -> Iterator[Row]:
    """Leaves the verdicts that later jobs go by. A host whose kernels fail is not excluded, as NCCL may work there."""
    if state.is_emulated:
        yield state.leave_out(VERDICTS, "emulated GPUs need no verdict")
        return
    ranks = list(_by_process(state))
    outcomes = state.control.gather(_leave_verdict(state.limit) if state.control.rank in ranks else Outcome(), Outcome)
    what = "every kind of call on Theseus's kernels"
    failure = state.failure_of(VERDICTS, what, ranks, [outcomes[rank] for rank in ranks])
    yield failure or Row(VERDICTS, what, GOOD, note="the verdicts are kept for later jobs")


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
