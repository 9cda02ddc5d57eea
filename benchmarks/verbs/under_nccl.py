"""The part `nccl` of rdma.py: AllGather on NVIDIA's NCCL and emulated GPUs, over its own transport and the plugin."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.harness import Result
from benchmarks.healing.nic_job import JobError
from benchmarks.rigs import real_nccl
from benchmarks.verbs.rxe_bed import RxeBed
from theseus_py.testbed import Shape

NICS = 4
CALL_SECONDS = 2.0
# Each channel takes another NIC.
_SETTINGS = {"NCCL_MIN_NCHANNELS": str(NICS), "NCCL_MAX_NCHANNELS": str(NICS), "NCCL_IB_MERGE_NICS": "0"}
_SETTINGS |= {"NCCL_IB_DISABLE": "0", "NCCL_SOCKET_IFNAME": "=lo", "NCCL_OOB_NET_IFNAME": "=lo", "WORLD_SIZE": "2"}
_SETTINGS |= {"NCCL_PROTO": "Simple"}


@contextmanager
def _gathers(rate: float, plugin: bool) -> Iterator[Callable[[int], float]]:
    """Gives a function that waits for so many more calls, and returns their mean time."""
    arguments = {"count": int(CALL_SECONDS * NICS * rate / 8 / 4) // 4096 * 4096}
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        command, settings = real_nccl.rank_of(
            "benchmarks.rigs.loops.endless_gathers", arguments, Path(folder), theseus=False, plugin=plugin
        )
        settings |= _SETTINGS | {"NCCL_NET": "Theseus" if plugin else "IB"}
        ranks = []
        for host in map(str, range(2)):
            own = {"RANK": host, "LOCAL_RANK": "0", "NCCL_IB_HCA": f"rxe{host}_"}
            own |= {"GROUP_RANK": host, "THESEUS_HOST": f"h{host}"}
            output = subprocess.PIPE if host == "0" else subprocess.DEVNULL
            ranks.append(stack.enter_context(subprocess.Popen(command, env=os.environ | settings | own, stdout=output)))
            stack.callback(ranks[-1].kill)
        times = (float(line.split()[1]) for line in ranks[0].stdout or () if line.startswith(b"gathered"))

        def seconds(calls: int) -> float:
            ends = [end for _, end in zip(range(calls + 1), times, strict=False)]
            if len(ends) <= calls:
                raise JobError(f"nccl: a rank has failed over {settings['NCCL_NET']}")
            return (ends[-1] - ends[0]) / calls

        yield seconds


def under_nccl(rate: float, quick: bool) -> Iterator[Result]:
    """Two hosts with four NICs of this rate. Each fault begins inside a call."""
    if reason := real_nccl.lacking():
        raise JobError(f"nccl: {reason}")
    bed, calls = RxeBed(Shape(2, NICS, rate)), 3 if quick else 10
    with _gathers(rate, plugin=False) as seconds:
        stock = seconds(calls)
        if stock < CALL_SECONDS:
            raise JobError("nccl: the data took another way than RDMA")
        print(f"  NCCL's own transport: {stock:.3f} s a call", flush=True)
    with _gathers(rate, plugin=True) as seconds:
        healthy = seconds(calls)
        name = f"plugin under NCCL, healthy: {healthy:.3f} s a call, for {CALL_SECONDS:.0f} s of the NICs' rate"
        yield Result(name, 100 * stock / healthy, 97, "% of NCCL's own transport", at_least=True)
        bed.cap(1, 2, 0.1)
        seconds(1)
        before, slowed = bed.bytes()[1], seconds(calls)
        sent = [now.sent - then.sent for then, now in zip(before, bed.bytes()[1], strict=True)]
        yield Result("a NIC of four at a tenth", 100 * healthy / slowed, 70, "% of healthy", at_least=True)
        yield Result("its part of the bytes", sent[2] / sum(sent) * (NICS - 0.9) / 0.1, None, "x its due")
        bed.cap(1, 2, 1.0)
        bed.set_link(1, 2, "silent")
        seconds(1)
        yield Result("a NIC of four dead", 100 * healthy / seconds(calls), 70, "% of healthy", at_least=True)
        bed.set_link(1, 2, "up")
