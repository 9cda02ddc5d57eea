"""The part of rdma.py that runs in the virtual machine. Its arguments: REPORT quick|full PART..."""

from __future__ import annotations

import json
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.harness import Result
from benchmarks.healing.nic_caps import Cap, floor
from benchmarks.healing.nic_job import JobError, NicJob, Run
from benchmarks.healing.nic_variants import ADAPTED, known_variants
from benchmarks.verbs.gpu_training import gpu_training
from benchmarks.verbs.leveller_host import DSCP_OF_LEVEL, OWN_DSCP, SITE, leveller
from benchmarks.verbs.plugin import plugin
from benchmarks.verbs.rxe_bed import LinkState, RxeBed, make_topology
from benchmarks.verbs.under_nccl import under_nccl
from theseus_py.testbed import Shape

# Low, because one emulated processor moves the packets of all NICs.
RATE = 20e6
# It also runs the emulated GPUs.
NCCL_RATE = RATE / 4
CALL_SECONDS = 1.0
# The planner starts slowly on the one processor, which it shares with all ranks and NICs.
HEALING_SECONDS = 30.0
RANK = Path(__file__).resolve().parents[1] / "healing" / "nic_rank.py"
TRAINING_RANK = RANK.with_name("training_rank.py")
GRADIENT_BYTES = 1 << 20
# Linux may take a second to connect the first queue pair to an address. Until then, another class's pair carries data.
RESOLVING_SECONDS = 1.5
COLLECTIVES = ("all_reduce", "all_gather", "reduce_scatter", "broadcast", "reduce", "alltoall", "gather", "scatter")
NO_AGENT = {"THESEUS_AGENT": "off"}


def least_share(collective: str, hosts: int) -> float:
    """The part of a collective's size, as nccl-tests count it, that the busiest host must send or receive."""
    remote = (hosts - 1) / hosts
    return {"all_reduce": 2 * remote, "broadcast": 1.0, "reduce": 1.0}.get(collective, remote)


def size_for(collective: str, shape: Shape, seconds: float = CALL_SECONDS) -> int:
    """A size in whole pages a rank that takes about that long."""
    unit = 4096 * shape.hosts
    return int(seconds * shape.nics * RATE / 8 / least_share(collective, shape.hosts)) // unit * unit


def start(name: str, shape: Shape, environment: Mapping[str, str] = NO_AGENT) -> tuple[NicJob, RxeBed]:
    """Starts a job whose buffers are large enough for every collective."""
    bed = RxeBed(shape)
    command = [sys.executable, str(RANK), "theseus", str(size_for("all_gather", shape))]
    return NicJob(name, shape, command, environment=environment, bed=bed), bed


def timed(job: NicJob, collective: str, shape: Shape) -> float:
    """Returns the seconds of one checked call. Raises JobError if its data did not cross the NICs."""
    size = size_for(collective, shape)
    run = job.run(collective, size)
    busiest = max(max(sum(nic.sent for nic in host), sum(nic.received for nic in host)) for host in run.traffic)
    if run.stalled or busiest < least_share(collective, shape.hosts) * size:
        raise JobError(f"{job.name}: {collective} stalled, or its data took another way than RDMA")
    return run.seconds


def bandwidth(quick: bool) -> Iterator[Result]:
    """Every collective against ib_write_bw on one such link."""
    for hosts, nics in [(2, 2)] if quick else [(2, 2), (2, 4), (4, 2), (4, 4)]:
        shape = Shape(hosts, nics, RATE)
        job, bed = start(f"{hosts} x {nics}", shape)
        with job:
            job.ask({"do": "explain", "collective": "all_reduce", "bytes": 4096})  # all ranks have started
            link = bed.write_bandwidth(CALL_SECONDS)
            for collective in COLLECTIVES:
                timed(job, collective, shape)  # opens the connections
                least = least_share(collective, hosts) * size_for(collective, shape) / (nics * link)
                share = 100 * least / timed(job, collective, shape)
                yield Result(f"{job.name}, {collective}", share, 90, "% of ib_write_bw", at_least=True)


def show_top(job: NicJob) -> None:
    """Prints what `theseus top` has of the NICs. Raises JobError if it has no counters."""
    monitor = job.ask({"do": "slow NICs"})[0]["monitor"]
    if not any(moved > 0 for _, _, moved, *_ in monitor["flows"]):
        raise JobError(f"{job.name}: the agent has counted no bytes")
    slow = [f"{nic['nic']} at {nic['health']:.0%}" for nic in monitor["slow"]]
    print(f"  the agent counts {len(monitor['flows'])} flows, and finds slow: {', '.join(slow) or 'none'}", flush=True)


def is_healed(job: NicJob, shape: Shape) -> bool:
    """Failover alone comes near a healed schedule's time, so the time does not tell."""
    return job.explain("all_reduce", size_for("all_reduce", shape)).startswith("heal")


def healthy_and_capped(variant_name: str, shape: Shape, cap: Cap, calls: int) -> tuple[float, float]:
    """Returns the seconds of an AllReduce without the cap and with it."""
    variant = next(each for each in known_variants() if each.name == variant_name)
    job, _ = start(variant.name, shape, variant.environment)
    with job:
        timed(job, "all_reduce", shape)
        give_up = time.monotonic() + 120
        while variant.name == ADAPTED and not job.ask({"do": "slow NICs"})[0]["watched"]:
            if time.monotonic() > give_up:
                raise JobError(f"{job.name}: the agents do not watch the NICs")
            timed(job, "all_reduce", shape)
        healthy = median(timed(job, "all_reduce", shape) for _ in range(calls))
        job.cap([cap])
        settled = time.monotonic() + variant.settle_seconds
        while time.monotonic() < settled or (variant.name == ADAPTED and not is_healed(job, shape)):
            if time.monotonic() > settled + HEALING_SECONDS:
                show_top(job)
                raise JobError(f"{job.name}: no healed schedule runs")
            timed(job, "all_reduce", shape)
        capped = median(timed(job, "all_reduce", shape) for _ in range(calls))
        if variant.name == ADAPTED:
            show_top(job)
        print(f"  {job.name}: {healthy:.3f} s healthy, {capped:.3f} s under the cap", flush=True)
        return healthy, capped


def healing(quick: bool) -> Iterator[Result]:
    """One NIC of four at a tenth, which the agents find by themselves."""
    shape, cap = Shape(2 if quick else 4, 4, RATE), Cap(1, 2, 0.1)
    plain, adapted = healthy_and_capped("unadapted", shape, cap, 1), healthy_and_capped(ADAPTED, shape, cap, 3)
    healthy = min(plain[0], adapted[0])  # agents that have just started slow the healthy calls down
    unhealed, healed = plain[1] / healthy, adapted[1] / healthy
    least = floor("all_reduce", shape.hosts, shape.nics, [cap])
    name = f"a NIC at a tenth: {healed:.2f} times the healthy time, {unhealed:.1f} without healing; floor {least:.2f}"
    yield Result(name, healed / least, 1.1, "x the floor")


def break_links(bed: RxeBed, rounds: int) -> None:
    """In each round one or two links fail, for a moment or for long enough that failover begins."""
    chance = random.Random(1)
    links = [(host, nic) for host in range(bed.shape.hosts) for nic in range(bed.shape.nics)]
    faults: tuple[LinkState, ...] = ("down", "silent")
    for _ in range(rounds):
        broken = chance.sample(links, chance.choice((1, 2)))
        for link in broken:
            time.sleep(chance.uniform(0, 0.2))
            bed.set_link(*link, chance.choice(faults))
        for link in broken:
            time.sleep(chance.uniform(0, 0.6))
            bed.set_link(*link, "up")


def faults(quick: bool) -> Iterator[Result]:
    """Links that fail and return during checked collectives, and then a killed rank."""
    shape, rounds = Shape(2 if quick else 4, 2, RATE), 10 if quick else 100
    job, bed = start("faults", shape)
    with job, ThreadPoolExecutor(1) as pool:
        job.ask({"do": "register"})  # so that a late write would hit the buffers themselves
        timed(job, "all_reduce", shape)
        breaking = pool.submit(break_links, bed, rounds)
        runs: list[Run] = []
        while not breaking.done():
            collective = ("all_reduce", "alltoall", "all_gather")[len(runs) % 3]
            runs.append(job.run(collective, size_for(collective, shape, 0.2)))
        breaking.result()
        slowest = max(run.seconds for run in runs)
        name = f"{rounds} rounds of failing links, {len(runs)} right results, the slowest in {slowest:.1f} s"
        yield Result(name, sum(run.stalled for run in runs), 0, "stalls")
        job.ask({"do": "prepare", "collective": "all_reduce", "bytes": size_for("all_reduce", shape), "plan": None})
        seconds = job.signal_during_call(1, signal.SIGKILL, CALL_SECONDS / 3)
        yield Result("a killed rank, until all others have raised an error that names it", seconds, 10, "s")


def marked_share(job: NicJob, bed: RxeBed, dscp: int) -> float:
    """Returns how much of an AllReduce a switch sees with this DSCP, in per cent."""
    size = size_for("all_reduce", bed.shape, 0.1)
    job.run("all_reduce", size)
    time.sleep(RESOLVING_SECONDS)
    bed.count_marks()
    job.run("all_reduce", size)
    marks = bed.marks()
    return 100 * marks[dscp] / max(sum(marks.values()), 1)


def marks(quick: bool) -> Iterator[Result]:
    """Classes on the wire: of two jobs that LEVELLER ranks, of one that it has left, and of Hermod's coflows."""
    shape = Shape(2, 1, RATE)
    job, bed = start("first", shape, {**NO_AGENT, **SITE, "LEVELLER_JOB": "first"})
    other, _ = start("second", shape, {**NO_AGENT, **SITE, "LEVELLER_JOB": "second"})

    def result(name: str, of: NicJob, dscp: int) -> Result:
        return Result(f"{name}, bytes with DSCP {dscp}", marked_share(of, bed, dscp), 95, "%", at_least=True)

    with job:
        with other, leveller() as level_of:
            for each in (job, other):
                each.run("all_reduce", 4096)
            levels = {each: level_of(each.name) for each in (job, other)}
            if levels[job] == levels[other]:
                raise JobError("marks: LEVELLER gives two contending jobs one level")
            for each, level in levels.items():
                yield result(f"level {level} of 6", each, DSCP_OF_LEVEL[level])
        yield result("no level", job, OWN_DSCP)
        pipeline = {"micro_batches": 8, "layers": 48, "stages": 4, "order": "micro_batch"}
        for micro_batch, level in ((0, 5), (4, 3), (7, 1)):
            tag = {"type": "ep", "micro_batch": micro_batch, "layer": 0}
            job.ask({"do": "tag", "pipeline": pipeline, "coflow": tag})
            yield result(f"micro-batch {micro_batch} of 8", job, DSCP_OF_LEVEL[level])
        job.ask({"do": "tag", "pipeline": pipeline, "coflow": {"type": "dp", "layer": 0}})
        yield result("data-parallel traffic", job, DSCP_OF_LEVEL[0])


def train(backend: str, shape: Shape) -> tuple[set[str], int]:
    """Returns the digests of the ranks' weights, and the bytes of RoCE that one NIC sent. Another drops all midway."""
    bed = RxeBed(shape)
    command = [sys.executable, str(TRAINING_RANK), backend, str(GRADIENT_BYTES), "0"]
    # With shared buckets, which the NICs read and write themselves.
    environment = {**NO_AGENT, "GLOO_SOCKET_IFNAME": "lo", "DDP_DISABLE_COMM_MEM": "0"}
    with NicJob(backend, shape, command, environment=environment, bed=bed) as job:
        bed.count_marks()
        states: tuple[LinkState, ...] = ("up", "silent", "up")
        for state in states:
            bed.set_link(1, 1, state)
            answers = job.ask({"count": 2, "do": "steps"})
        return {answer["weights"] for answer in answers}, sum(bed.marks().values())


def training(quick: bool) -> Iterator[Result]:
    """PyTorch's DDP over RDMA while a link fails. The control is gloo over loopback: two ranks give the same bits."""
    shape = Shape(2, 2, RATE)
    ours, sent = train("theseus", shape)
    if sent < GRADIENT_BYTES:
        raise JobError("training: the gradients took another way than RDMA")
    control, _ = train("gloo", shape)
    yield Result("DDP through a failing link: models that differ from gloo's", len(ours | control) - 1, 0, "models")


PARTS: dict[str, Callable[[bool], Iterator[Result]]] = {
    **{part.__name__: part for part in (bandwidth, healing, faults, marks, training)},
    "plugin": partial(plugin, RATE),
    "nccl": partial(under_nccl, NCCL_RATE),
    "heals": gpu_training,
}


def main() -> int:
    """Writes the results to the report. A job that fails or computes something wrong ends the run with status 1."""
    report, extent, *parts = sys.argv[1:]
    make_topology(2 if extent == "quick" else 4, 4)
    results = []
    try:
        for part in parts:
            for result in PARTS[part](extent == "quick"):
                print(f"  {result.name}: {result.words()[0]}", flush=True)
                results.append(asdict(result))
    except JobError as error:
        print(error)
        return 1
    Path(report).write_text(json.dumps(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
