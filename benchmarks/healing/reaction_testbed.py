"""The part of reaction.py that runs on the testbed, where probes cross the capped NIC as they would in a cluster."""

from __future__ import annotations

import itertools
import random
import time
from dataclasses import dataclass, field

from benchmarks.healing.nic_caps import Cap
from benchmarks.healing.nic_job import JobError, NicJob
from benchmarks.healing.nic_variants import adapted_variant
from benchmarks.healing.reaction_job import HOSTS, RAILS, RATE, busy_loops
from theseus_py.testbed import Shape

_START_SECONDS = 5.0  # the agents start, and learn the NICs' speed
_SETTLE_SECONDS = 1.0
_TIMEOUT_SECONDS = 60.0


@dataclass
class LoadedCap:
    """Seconds until the job had switched and until it was back, and the addresses of healthy NICs called slow."""

    switch: float = 0.0
    back: float = 0.0
    blamed: set[str] = field(default_factory=set)


def caps_on_testbed(runs: int, fraction: float, size: int) -> list[LoadedCap]:
    """Caps and restores one NIC after the other, beside busy loops. Raises JobError."""
    shape = Shape(HOSTS, RAILS, RATE * 8)
    nics = random.Random(1).sample(list(itertools.product(range(HOSTS), range(RAILS))), HOSTS * RAILS)
    caps = []
    with adapted_variant().start(shape, size, 1) as job:
        _run_until(job, size, set(), healed=False, at_least=_START_SECONDS)
        with busy_loops():
            for host, rail in itertools.islice(itertools.cycle(nics), runs):
                cap = LoadedCap()
                job.cap([Cap(host, rail, fraction)])
                cap.switch = _run_until(job, size, cap.blamed, healed=True)
                job.cap([])
                cap.back = _run_until(job, size, cap.blamed, healed=False)
                _run_until(job, size, cap.blamed, healed=False, at_least=_SETTLE_SECONDS)
                cap.blamed.discard(shape.address(host, rail))
                caps.append(cap)
    return caps


def _run_until(job: NicJob, size: int, slow: set[str], *, healed: bool, at_least: float = 0.0) -> float:
    """Runs requests until the job is healed, or has no slow NIC left. Adds the NICs that the agents call slow."""
    begin = time.monotonic()
    while (seconds := time.monotonic() - begin) < _TIMEOUT_SECONDS:
        now = {address for answer in job.ask({"do": "slow NICs"}) for address in answer["addresses"]}
        slow |= now
        is_healed = job.explain("all_reduce", size).startswith("heal.")
        if seconds >= at_least and (is_healed if healed else not (is_healed or now)):
            return seconds
        job.run("all_reduce", size)
    raise JobError(f"the job is {'not' if healed else 'still'} healed after {seconds:.0f} s; called slow: {slow}")
