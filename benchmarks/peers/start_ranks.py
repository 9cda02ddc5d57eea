"""Starts the ranks of a library that has no launcher: `start_ranks.py RANKS BIND COMMAND ...`.

All ranks share one session, as they do under an MPI launcher. That matters with more ranks than processors: Linux
shares processors between sessions, and sched_yield(2) does not reach beyond the caller's own. BIND is "bind" for a
processor a rank, "free", or "sessions" for a session a rank, as torchrun has it, and no binding.

With THESEUS_BENCH_HOSTS and THESEUS_BENCH_RAILS the ranks play that many hosts with that many rails each, on loopback.
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path

if not __package__:
    sys.path[0] = str(Path(__file__).resolve().parents[2])

from theseus_common.supervisor import Supervisor


def place(rank: int, ranks: int, hosts: int) -> dict[str, str]:
    """What tells a rank who it is."""
    variables = {"THESEUS_BENCH_RANK": str(rank), "THESEUS_BENCH_RANKS": str(ranks)}
    if hosts > 1:
        host, rails = rank * hosts // ranks, int(os.environ.get("THESEUS_BENCH_RAILS", "1"))
        # Hosts of one name share their NICs, whichever job they belong to.
        variables["THESEUS_HOST"] = f"bench{os.getpid()}-{host}"
        variables["THESEUS_NICS"] = ",".join(f"127.0.{host + 1}.{rail + 1}" for rail in range(rails))
    return variables


def main() -> int:
    """Run all ranks to their end. If one fails, kill the others and return its exit status."""
    ranks, how, command = int(sys.argv[1]), sys.argv[2], sys.argv[3:]
    processors = sorted(os.sched_getaffinity(0))
    hosts = int(os.environ.get("THESEUS_BENCH_HOSTS", "1"))
    supervisor = Supervisor()
    for rank in range(ranks):
        own = ["taskset", "-c", str(processors[rank % len(processors)]), *command] if how == "bind" else command
        supervisor.start(own, env={**os.environ, **place(rank, ranks, hosts)}, start_new_session=how == "sessions")
    while supervisor.running() and not supervisor.first_failure():
        with contextlib.suppress(ChildProcessError):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)  # polling would disturb the measurement
    failed = supervisor.first_failure()
    supervisor.close()
    return failed.process.wait() & 0xFF if failed else 0


if __name__ == "__main__":
    sys.exit(main())
