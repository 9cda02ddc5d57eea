"""A rank of chaos.py: checked PyTorch calls until FOLDER/stop exists. Arguments: FOLDER ELEMENTS SUB_GROUPS.

It prints "turn" after each round of calls, "error TEXT" if one fails, and "agent JSON" for its host's agent.
It kills that agent if FOLDER/kill-PID exists.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from theseus_py import _core
from theseus_py.agent.client import AgentConnection
from theseus_py.agent.ipc.wire import socket_name
from theseus_py.errors import TheseusError

TURNS_OF_A_GROUP = 9
GROUP_TIMEOUT = timedelta(seconds=60)  # ends a join whose other member has ended


def say(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def watch_agent(folder: Path) -> None:
    """An agent's socket and its pid are valid only in the namespaces of its host."""
    name = socket_name(os.environ["THESEUS_JOB_ID"], _core.host_identity())
    while True:
        with contextlib.suppress(TheseusError, OSError), AgentConnection(name) as agent:
            while True:
                status = agent.status()
                if (folder / f"kill-{status['pid']}").exists():
                    os.kill(status["pid"], signal.SIGKILL)
                    break
                monitor = status["monitor"] or {}
                facts = {key: monitor.get(key) for key in ("watched", "judges", "slow", "causes", "health")}
                say("agent " + json.dumps({"pid": status["pid"], "leader": status["leader"], **facts}))
                time.sleep(0.25)
        time.sleep(0.25)


def values(count: int, turn: int, rank: int) -> torch.Tensor:
    """Differs by position, turn and rank, so that a message which comes twice or in another's place shows."""
    return torch.arange(count, dtype=torch.int32) + (1000 * turn + rank)


def check(got: torch.Tensor, wanted: torch.Tensor, what: str) -> None:
    if not torch.equal(got, wanted):
        sys.exit(f"wrong bytes: {int((got != wanted).sum())} of {got.numel()} elements of {what}")


def all_reduce(count: int, turn: int, members: list[int], group: dist.ProcessGroup | None = None) -> None:
    data = values(count, turn, dist.get_rank())
    dist.all_reduce(data, group=group)
    check(data, values(count, turn, 0) * len(members) + sum(members), f"all_reduce of {members} in turn {turn}")


@contextlib.contextmanager
def errors_of_group(members: list[int]) -> Iterator[None]:
    """A group's errors use its own rank numbers, and chaos.py knows only the world's."""
    try:
        yield
    except RuntimeError as error:
        own, *other = re.split("(another group has failed|another of its communicators)", str(error), maxsplit=1)
        own = re.sub(r"rank (\d+)", lambda found: f"rank {members[int(found[1])]}", own)
        raise RuntimeError("".join([own, *other])) from error


def exchange(count: int, turn: int) -> None:
    rank, ranks = dist.get_rank(), dist.get_world_size()
    got = torch.empty(ranks * count, dtype=torch.int32)
    dist.all_to_all_single(got, values(ranks * count, turn, rank))
    check(got, torch.cat([values(count, turn, peer) + rank * count for peer in range(ranks)]), f"all_to_all {turn}")
    if rank == 0:
        dist.send(values(count, turn, 0), ranks - 1)
    if rank == ranks - 1:
        dist.recv(got[:count], 0)
        check(got[:count], values(count, turn, 0), f"recv in turn {turn}")


def run(stop: Path, elements: int, sub_groups: bool) -> None:
    rank, ranks = dist.get_rank(), dist.get_world_size()
    noise, first_sums = torch.rand(elements // 2, generator=torch.Generator().manual_seed(rank)), None
    members, group = [], None
    for turn in range(sys.maxsize):
        count = [elements, 1, 1000][turn % 3]
        all_reduce(count, turn, list(range(ranks)))
        exchange(-(-count // ranks), turn)
        if sub_groups and turn % TURNS_OF_A_GROUP == 0:  # so that set-up and leaving meet the faults too
            if rank in members:
                dist.destroy_process_group(group)
            members = [turn // TURNS_OF_A_GROUP % (ranks - 1), ranks - 1]
            with errors_of_group(members):
                group = dist.new_group(members, timeout=GROUP_TIMEOUT)
        if rank in members:
            with errors_of_group(members):
                all_reduce(-(-count // 2), turn, members, group)
        if os.environ["THESEUS_DETERMINISTIC"] == "1" and count == elements:
            dist.all_reduce(sums := noise.clone())
            first_sums = sums if first_sums is None else first_sums
            check(sums, first_sums, f"the deterministic sums of turn {turn}")
        ends = torch.tensor([stop.exists()], dtype=torch.int32)
        dist.broadcast(ends, 0)
        if ends:
            dist.barrier()  # others may still be joining a group, through the store of rank 0
            return
        if rank == 0:
            say("turn")


def main() -> None:
    folder = Path(sys.argv[1])
    dist.init_process_group("theseus")
    if os.environ["LOCAL_RANK"] == "0":
        threading.Thread(target=watch_agent, args=(folder,), daemon=True).start()
    try:
        run(folder / "stop", int(sys.argv[2]), sys.argv[3] == "True")
    except RuntimeError as error:
        say("error " + " ".join(str(error).split()))
        sys.exit(1)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
