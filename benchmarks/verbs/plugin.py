"""The part `plugin` of rdma.py: a checked stream through the NCCL net plugin, with NCCL's eight steps of 512 KiB."""

from __future__ import annotations

import time
from collections.abc import Iterator

from benchmarks.harness import Result
from benchmarks.healing.nic_job import JobError
from benchmarks.verbs.leveller_host import DSCP_OF_LEVEL, SITE, leveller
from benchmarks.verbs.net_harness import STEPS, TwoProcesses
from benchmarks.verbs.rxe_bed import LinkState, RxeBed
from theseus_py.drop_in import NET_PLUGIN, library_path
from theseus_py.testbed import Shape

SETTLE_SECONDS = 2


def throughput(stream: TwoProcesses, seconds: float) -> float:
    """Returns the bytes a second that arrive, from SETTLE_SECONDS on."""
    time.sleep(SETTLE_SECONDS)
    began, before = time.monotonic(), stream.received
    time.sleep(seconds)
    return (stream.received - before) / (time.monotonic() - began)


def slow_and_dead_rails(stream: TwoProcesses, bed: RxeBed, rate: float, seconds: float) -> Iterator[Result]:
    """Each fault begins in mid-stream."""
    stream.wait_for(STEPS)
    before = sum(nic.sent for nic in bed.bytes()[0])
    healthy = throughput(stream, seconds)
    if sum(nic.sent for nic in bed.bytes()[0]) - before < healthy * seconds:
        raise JobError("the plugin's data took another way than RDMA")
    bed.cap(1, 2, 0.1)
    name = f"plugin, a rail of four at a tenth (healthy: {100 * 8 * healthy / (4 * rate):.0f} % of the NICs' rate)"
    yield Result(name, 100 * throughput(stream, seconds) / healthy, 70, "% of healthy", at_least=True)
    stream.wait_for(2 * STEPS * bed.shape.nics)  # no connection is more than STEPS ahead of another
    name = "the same, once the writes that were queued at the fault have arrived"
    yield Result(name, 100 * throughput(stream, seconds) / healthy, 70, "% of healthy", at_least=True)
    bed.cap(1, 2, 1.0)
    faults: tuple[LinkState, ...] = ("silent", "down")
    for rail, state in enumerate(faults):
        time.sleep(SETTLE_SECONDS)
        bed.set_link(0, rail, state)
        share = 100 * throughput(stream, seconds) / healthy
        stream.wait_for(2 * STEPS)  # more than was in flight, each byte checked
        bed.set_link(0, rail, "up")
        yield Result(f"plugin, a rail {state}: {share:.0f} % of healthy", int(not stream.running()), 0, "failed ends")


def marked(stream: TwoProcesses, bed: RxeBed) -> Result:
    """Under LEVELLER's controller and agent."""
    with leveller() as level_of:
        level = level_of("plugin")
        bed.count_marks()
        stream.wait_for(2 * STEPS)
        marks = bed.marks()
    dscp = DSCP_OF_LEVEL[level]
    share = 100 * marks[dscp] / max(sum(marks.values()), 1)
    return Result(f"plugin, level {level} of 6, bytes with DSCP {dscp}", share, 95, "%", at_least=True)


def plugin(rate: float, quick: bool) -> Iterator[Result]:
    """Two hosts with four NICs of this rate."""
    bed = RxeBed(Shape(2, 4, rate))
    common = {"THESEUS_NET": "verbs", "THESEUS_AGENT": "off", "NCCL_SOCKET_IFNAME": "=lo", "LEVELLER_JOB": "plugin"}
    common |= SITE
    hosts = [
        {**common, "THESEUS_HOST": f"h{host}", "THESEUS_NICS": ",".join(f"h{host}n{nic}" for nic in range(4))}
        for host in range(2)
    ]
    try:
        with TwoProcesses(str(library_path(NET_PLUGIN)), hosts) as stream:
            yield from slow_and_dead_rails(stream, bed, rate, 5 if quick else 10)
            yield marked(stream, bed)
    except (ChildProcessError, TimeoutError) as error:
        raise JobError(f"plugin: {error}") from error
