"""From the kill of a rank to the survivors' next finished all-reduce, beside gloo; and what 100 deaths leave behind.

The parent is the job's coordinator: it kills a rank amid all-reduces of 4 KB, sees its end, and sends the survivors the
new members. The victims include rank 0. A replacement joins before the next death. A survivor on gloo may
learn of the death only by its timeout, so gloo gets fewer deaths. The timed ranks are on one host, where Theseus uses
shared memory and gloo TCP. A join has the same timeout as a call.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import os
import random
import sys
import time
from statistics import median
from typing import TYPE_CHECKING

from benchmarks.harness import Result, describe, finish, format_time, in_words, parser

if TYPE_CHECKING:
    from benchmarks.runtime.recovery_ranks import Job

TARGETS = {4: 0.5, 64: 2.0}  # seconds, for the slowest recovery
WARM_UP = 20  # deaths after which allocators and caches have their size
RECORDED_CALLS = 2000  # fill the ring of torch's flight recorder, whose growth is no leak
GROWTH = {"memory": (1.0, "MB"), "threads": (0, ""), "descriptors": (0, "")}
SETTLE_SECONDS = 1.0  # for the agent to start, and for closed connections to go


def recoveries(job: Job, size: int, deaths: int) -> list[float]:
    """Returns the seconds of each recovery. The victims' places are spread evenly from rank 0 on."""
    seconds = []
    for death in range(deaths):
        job.fill(size)
        seconds.append(job.lose([job.ranks[death * size // deaths]]))
    return seconds


def growth(job: Job, deaths: int) -> dict[str, float]:
    """Returns how much more one rank that survives all deaths uses after the last than after the warm-up.

    It is measured in a group of its own.
    """
    drawn, usage = random.Random(1), []
    job.fill(4)
    job.command("repeat", RECORDED_CALLS)
    survivor = job.ranks[0]
    for death in range(1, deaths + 1):
        job.lose([drawn.choice([rank for rank in job.ranks if rank is not survivor])])
        drawn.shuffle(job.ranks)
        job.fill(4)
        if death in (WARM_UP, deaths):
            time.sleep(SETTLE_SECONDS)
            # A group opens the connections of its agreements when a rank first has to wait, so their number is chance.
            # A group of one has none, and whatever the earlier groups have left remains.
            job.form([survivor])
            time.sleep(SETTLE_SECONDS)
            survivor.pipe.send(("usage",))
            usage.append(survivor.answer())
            job.fill(4)
    return {name: usage[1][name] - usage[0][name] for name in GROWTH}


def chosen_interface(wanted: str | None) -> str:
    """Imports all that the ranks need, so that they inherit it."""
    if importlib.util.find_spec("torch") is None:
        sys.exit("torch is missing: pip install '.[torch]'")
    has_reconfigure = hasattr(importlib.import_module("torch.distributed"), "_reconfigure")
    interface = wanted or ("reconfigure" if has_reconfigure else "torchft")
    if interface == "reconfigure" and not has_reconfigure:
        sys.exit("this torch has no reconfigure interface: install 2.14 or later, or use --interface torchft")
    if interface == "torchft":
        if importlib.util.find_spec("torchft") is None:
            sys.exit("torchft is missing: pip install '.[torchft]', with Python 3.13 or older")
        importlib.import_module("theseus_py.torch.torchft")
    # Without reading a setting, which the ranks would inherit.
    importlib.import_module("theseus_py.torch.factory").compiled_file()
    return interface


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if a rank of Theseus has failed."""
    made = parser(__doc__)
    made.add_argument("--interface", choices=("reconfigure", "torchft"), help="the first if this torch has it")
    made.add_argument("--no-agents", action="store_true", help="without healing, and so without the job log")
    given = made.parse_args()
    os.environ.update(GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1", THESEUS_AGENT="off" if given.no_agents else "on")
    os.environ.update(THESEUS_JOB_ID=f"recovery-{os.getpid()}", THESEUS_RECORD_DIR="off")
    interface = chosen_interface(given.interface)
    from benchmarks.runtime.recovery_ranks import TIMEOUT, Failed, Job

    machine = describe()
    print(f"{in_words(machine)}; through {interface}, with a timeout of {TIMEOUT.seconds} s", flush=True)
    deaths = {4: 4, 64: 1} if given.quick else {4: 12, 64: 3}
    on_gloo = {4: 1 if given.quick else 3, 64: 1}
    in_a_row = 2 * WARM_UP if given.quick else 100
    results, samples = [], {}
    try:
        for size, target in TARGETS.items():
            for backend in ("theseus", "gloo"):
                name = f"{size} ranks, {backend}"
                try:
                    with contextlib.closing(Job(interface, backend)) as job:
                        seconds = samples[name] = recoveries(
                            job, size, (on_gloo if backend == "gloo" else deaths)[size]
                        )
                except Failed as failure:
                    if backend != "gloo":
                        raise
                    print(f"{name}: no new group: {str(failure).splitlines()[-1]}", flush=True)
                    continue
                print(f"{name}: median {format_time(median(seconds))}, slowest {format_time(max(seconds))}", flush=True)
            slowest = max(samples[f"{size} ranks, theseus"])
            results.append(Result(f"{size} ranks, slowest of {deaths[size]} recoveries", slowest, target, "s"))
        for path, own_hosts in (("shared memory", False), ("TCP", True)):
            with contextlib.closing(Job(interface, "theseus", own_hosts)) as job:
                for name, grown in growth(job, in_a_row).items():
                    results.append(Result(f"{path}, death {WARM_UP} to {in_a_row}: more {name}", grown, *GROWTH[name]))
    except Failed as failure:
        print(failure, file=sys.stderr)
        return 2
    return finish(given, machine, results, samples=samples)


if __name__ == "__main__":
    sys.exit(main())
