"""The steps of a cluster check that run like a job on the hosts without a fault."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from theseus_py.check.cluster.advice import HOST_MEMORY
from theseus_py.check.cluster.hosts import Gpu, selecting
from theseus_py.check.cluster.probes.rehearsal import SLOWED_RANK
from theseus_py.check.cluster.result import LIBRARIES, Timing
from theseus_py.check.cluster.state import GPU_PARTS, PROBES, State, left_out
from theseus_py.check.row import BAD, GOOD, Row
from theseus_py.check.runner import Outcome, Part, Seat
from theseus_py.report.words import count
from theseus_py.settings import setting

__all__ = ["compare_libraries", "rehearse_healing", "try_host_memory"]

# The library gives up after this part of the time limit, because its errors name the ranks that it waited for.
_PATIENCE = 2 / 3
# NCCL's start on many hosts is slow, and the net plugin's own check may take 90 s.
_LIBRARY_LIMITS = 4
_RANKS_IN_LIMIT = 256  # an all-to-all among more takes longer to connect
_REHEARSAL_SECONDS = 60.0
_REHEARSING_HOSTS = 3  # the fewest among which a slow NIC stands out
_HIGHEST_PACE = 25e6  # bytes per second, so that one core feeds all NICs of a host


def _strict(seconds: float) -> dict[str, str | None]:
    """Failover would hide a dead NIC."""
    patience = str(max(seconds * _PATIENCE, 0.001))
    return {"THESEUS_FAILOVER": "0", "THESEUS_INIT_TIMEOUT": patience, "THESEUS_TIMEOUT": patience}


def try_host_memory(state: State) -> Iterator[Row]:
    """Has a rank for each launched process."""
    places = [(rank, local) for host in state.usable_hosts for local, rank in enumerate(host.ranks)]
    seconds = state.limit * max(1, len(places) / _RANKS_IN_LIMIT)
    settings = _strict(seconds) | {"THESEUS_DEVICE": "host"}
    step = [
        (
            rank,
            Part(HOST_MEMORY, f"{PROBES}.data", "on_host", seconds, {}, settings, Seat("", n, len(places), local)),
        )
        for n, (rank, local) in enumerate(places)
    ]
    what = f"every kind of call among {count(len(places), 'rank')} on {count(len(state.usable_hosts), 'host')}"
    outcomes = state.control.run(step, seconds)
    yield state.failure_of(HOST_MEMORY, what, [rank for rank, _ in places], outcomes) or Row(HOST_MEMORY, what)


def _has_network(state: State) -> bool:
    row = state.result.row_of(HOST_MEMORY)
    return row is not None and row.verdict == GOOD


def _working_gpus(state: State) -> list[tuple[Gpu, int]]:
    """Each with its place in its host. If all hosts have faults, these still leave out the GPUs that are broken."""
    return [(gpu, local) for host in state.usable_hosts for local, gpu in enumerate(host.gpus) if gpu.rates]


def _on_all_gpus(
    state: State, name: str, function: str, arguments: Mapping[str, Any], settings: Mapping[str, str | None]
) -> tuple[Row | None, Outcome]:
    """Returns the row of a failure, and the first rank's outcome."""
    places = _working_gpus(state)
    seconds, (module, _, function) = _LIBRARY_LIMITS * state.limit, function.rpartition(".")
    step = []
    for rank, (gpu, local) in enumerate(places):
        seat = Seat("", rank, len(places), local)
        step.append(
            (gpu.rank, Part(name, module, function, seconds, {"ordinal": gpu.ordinal, **arguments}, settings, seat))
        )
    outcomes = state.control.run(step, seconds)
    return state.failure_of(name, count(len(places), "GPU"), [rank for rank, _ in step], outcomes), outcomes[0]


def compare_libraries(state: State, library: str) -> Iterator[Row]:
    """`library` is a key of LIBRARIES. Under "plugin", the net plugin makes its own check and keeps the verdict."""
    name, gpus = LIBRARIES[library], len(_working_gpus(state))
    if gpus < 2 or not (_has_network(state) or library == "nccl"):
        yield left_out(name, "it needs two GPUs" if gpus < 2 else "it needs a pass in host memory")
        return
    settings: dict[str, str | None] = {"THESEUS_DEVICE": "auto"}
    if library == "kernels":
        settings = state.on_kernels | _strict(_LIBRARY_LIMITS * state.limit)
        if failure := _on_all_gpus(state, name, f"{PROBES}.data.on_gpu", {}, settings)[0]:
            yield failure
            return
    elif not state.nccl:
        yield left_out(name, "not every host has a real NCCL; THESEUS_NCCL can name it")
        return
    failure, first = _on_all_gpus(
        state, name, f"{GPU_PARTS}.libraries.measure", {"is_ours": library != "nccl"}, settings
    )
    if failure:
        yield failure
        return
    timings = {(each.collective, each.bytes): each for each in state.result.timings}
    for values in (row.values for row in first.rows):
        key = values["collective"], values["bytes"]
        timings.setdefault(key, Timing(*key, gpus, {})).seconds[library] = values["seconds"]
    state.result.timings = [timings[key] for key in sorted(timings)]
    largest = [row for row in first.rows if row.values["collective"] == "all_reduce"][-1]
    # The job's own line on its choice of a network.
    choice = next((each for each in first.notices if library == "plugin" and "traffic between hosts" in each), "")
    values = {"heals": choice.startswith("the net plugin carries")} if choice else {}
    yield Row(name, f"{largest.what} on {gpus} GPUs", GOOD, largest.measured, note=choice, values=values)
    if "check has failed" in choice:
        yield Row("net plugin", "its own check", BAD, note=choice.partition(", because ")[2])


def rehearse_healing(state: State) -> Iterator[Row]:
    """A few hosts suffice, since it tries the software. Their NICs are paced below their rates, and stay untouched."""
    nics = {host.name: [nic for nic in host.nics if nic.sends and nic.receives] for host in state.usable_hosts}
    rails = max(map(len, nics.values()))
    hosts = [host for host in state.usable_hosts if len(nics[host.name]) == rails][:_REHEARSING_HOSTS]
    if not _has_network(state) or len(hosts) < 2 or rails < 2:
        yield left_out("healing", "it needs two hosts with two NICs each, and a pass in host memory")
        return
    agent = state.control.agent
    if not all(state.control.gather(agent not in ("", "off") and setting("THESEUS_HEALING") != "off", bool)):
        yield left_out("healing", "THESEUS_AGENT or THESEUS_HEALING is off")
        return
    slowed = nics[hosts[SLOWED_RANK].name][0]
    rate = int(min(_HIGHEST_PACE, *(min(nic.sends, nic.receives) / 2 for host in hosts for nic in nics[host.name])))
    settings = {"THESEUS_DEVICE": "host", "THESEUS_AGENT": agent, "THESEUS_ADAPT": "on", "THESEUS_NIC_RATE": str(rate)}
    seconds = max(state.limit, _REHEARSAL_SECONDS)
    arguments = {"nics": rails, "rate": rate, "slowed": [slowed.name, slowed.address]}
    step = []
    for rank, host in enumerate(hosts):
        own, seat = settings | selecting(nics[host.name]), Seat("", rank, len(hosts))
        step.append((host.ranks[0], Part("healing", f"{PROBES}.rehearsal", "rehearse", seconds, arguments, own, seat)))
    outcomes = state.control.run(step, seconds)
    failure = state.failure_of("healing", "AllReduce with a NIC paced to a tenth", [rank for rank, _ in step], outcomes)
    yield (
        outcomes[0].rows[0]
        if failure is None
        else replace(failure, measured=outcomes[0].rows[0].measured if outcomes[0].rows else "")
    )
