"""What groups and partner jobs leave behind in a process that outlives them, with agents.

This process has a world of its own. Each partner is a job on another emulated host, with its own name and secret, that
shares 20 PyTorch groups with it in turn. Every second partner is killed in its last group.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import secrets
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import theseus_py
from benchmarks.harness import Result, describe, finish, in_words, parser

GROUPS = 20
UNITS = {"memory": "KiB", "threads": "threads", "descriptors": "descriptors"}
TARGETS = {"memory": 1024, "threads": 0, "descriptors": 0}


def share_groups(folder: str, partner: int, rank: int) -> None:
    """Make, use and end the groups with one partner, which is rank 1."""
    import torch

    dist: Any = torch.distributed
    if rank:
        os.environ.update(THESEUS_JOB_ID=f"partner-{partner}", THESEUS_HOST=f"partner-{partner}")
    for number in range(GROUPS):
        with theseus_py.options(join_secret=f"{folder} {partner}"):
            group = dist.ProcessGroupGloo(dist.FileStore(f"{folder}/{partner}-{number}", -1), rank, 2)
        data = torch.ones(1 << 14)
        group.allreduce([data]).wait()
        if not data.eq(2).all():
            raise RuntimeError("a sum is wrong")
        if rank and partner % 2 and number == GROUPS - 1:
            os.kill(os.getpid(), signal.SIGKILL)
        group.shutdown()


def holdings() -> dict[str, int]:
    """Return what this process holds once its last connections have closed."""
    time.sleep(3)
    gc.collect()
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    memory = sum(int(status[kind].split()[0]) for kind in ("RssAnon", "RssShmem"))
    return {"memory": memory, "threads": int(status["Threads"]), "descriptors": len(os.listdir("/proc/self/fd"))}


def main() -> int:
    """Entry point: 0, or 1 if --check and a target is missed."""
    made = parser(__doc__)
    made.add_argument("--partners", type=int, help="after five that warm up; 50 if not given, and 5 with --quick")
    given = made.parse_args()
    partners = given.partners or (5 if given.quick else 50)
    machine = describe()
    print(f"{in_words(machine)}; emulated hosts on loopback")
    name = f"groups-{secrets.token_hex(4)}"
    os.environ.update(THESEUS_REPLACE_GLOO="1", THESEUS_JOB_ID=name, THESEUS_HOST=name, THESEUS_RECORD_DIR="off")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch"])
    world, held = theseus_py.init_all(2), []
    with tempfile.TemporaryDirectory() as folder:
        for numbers in (range(5), range(5, 5 + partners)):
            for partner in numbers:
                process = context.Process(target=share_groups, args=(folder, partner, 1), daemon=True)
                process.start()
                share_groups(folder, partner, 0)
                process.join()
                process.close()
            held.append(holdings())
    for rank in world:
        rank.abort()
    span = f"{GROUPS * partners} groups with {partners} partners"
    results = [
        Result(f"growth of {kind} over {span}", held[1][kind] - held[0][kind], TARGETS[kind], unit)
        for kind, unit in UNITS.items()
    ]
    return finish(given, machine, results, samples=held)


if __name__ == "__main__":
    sys.exit(main())
