"""Ranks that are forked from one parent, which kills them and tells the survivors their next group."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import time
import traceback
from collections.abc import Mapping, Sequence
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, TCPStore

TIMEOUT = timedelta(seconds=15)
ANSWER_SECONDS = 60.0
ELEMENTS = 1024
_FORK = multiprocessing.get_context("fork")


class Failed(Exception):
    """A rank has raised, has ended or does not answer."""


class _Reconfigured:
    """The default group, through torch's interface."""

    def __init__(self, backend: str, port: int) -> None:
        store = TCPStore("localhost", port, timeout=TIMEOUT)
        self._dist: Any = dist  # the stubs of older releases lack the interface
        rank = os.getpid() % 32768 if backend == "gloo" else 0  # gloo's first handles differ only by the rank
        self._dist.init_process_group(
            backend, store=store, rank=rank, world_size=rank + 1, timeout=TIMEOUT, enable_reconfigure=True
        )

    def handle(self) -> str:
        return str(self._dist._get_reconfigure_handle())

    def join(self, number: int, handles: list[str], rank: int) -> None:
        self._dist._reconfigure(number, handles, timeout=TIMEOUT).wait()

    def all_reduce(self, tensor: torch.Tensor) -> None:
        dist.all_reduce(tensor)


class _Torchft:
    """torchft's group, configured as its manager does, but over one connection to the store.

    For each new connection torch asks the name server, whose delays would hide those of both backends.
    """

    def __init__(self, backend: str, port: int) -> None:
        from torchft import ProcessGroupGloo, process_group

        from theseus_py.torch.torchft import ProcessGroupTheseus

        self._group = (ProcessGroupGloo if backend == "gloo" else ProcessGroupTheseus)(TIMEOUT)
        store = TCPStore("localhost", port, timeout=TIMEOUT)
        process_group.create_store_client = lambda prefix, timeout: PrefixStore(prefix, store)

    def handle(self) -> str:
        return ""

    def join(self, number: int, handles: list[str], rank: int) -> None:
        self._group.configure(str(number), "", rank, len(handles))

    def all_reduce(self, tensor: torch.Tensor) -> None:
        self._group.allreduce([tensor], dist.AllreduceOptions()).wait()


INTERFACES: dict[str, type[_Reconfigured | _Torchft]] = {"reconfigure": _Reconfigured, "torchft": _Torchft}


def _usage() -> dict[str, float]:
    lines = Path("/proc/self/status").read_text().splitlines()
    kilobytes = sum(int(line.split()[1]) for line in lines if line.startswith(("RssAnon:", "RssShmem:")))
    threads, descriptors = (len(os.listdir(f"/proc/self/{each}")) for each in ("task", "fd"))
    return {"memory": kilobytes / 1024, "threads": threads, "descriptors": descriptors}


def _serve(pipe: Connection, interface: str, backend: str, port: int, environment: Mapping[str, str]) -> None:
    os.environ.update(environment)
    try:
        group = INTERFACES[interface](backend, port)
        pipe.send(group.handle())
        while True:
            command, *arguments = pipe.recv()
            if command == "usage":
                pipe.send(_usage())
            elif command == "repeat":
                for _ in range(*arguments):
                    group.all_reduce(torch.zeros(1))
                pipe.send(None)
            elif command == "join":
                number, handles, rank = arguments
                group.join(number, handles, rank)
                group.all_reduce(tensor := torch.full((ELEMENTS,), rank + 1.0))
                ended = time.monotonic()
                assert (tensor == len(handles) * (len(handles) + 1) / 2).all(), "a wrong sum"
                pipe.send((ended, group.handle()))
            else:
                group.all_reduce(tensor := torch.zeros(ELEMENTS))
                pipe.send(None)
                with contextlib.suppress(RuntimeError):
                    while True:
                        group.all_reduce(tensor)
    except Exception:
        pipe.send(Failed(traceback.format_exc()))


def _serve_store(pipe: Connection) -> None:
    store = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    pipe.send(store.port)
    pipe.recv()


class Rank:
    """A child process that runs `target` with its end of a pipe."""

    def __init__(self, target: Any, *arguments: Any) -> None:
        self.pipe, theirs = _FORK.Pipe()
        self._process = _FORK.Process(target=target, args=(theirs, *arguments), daemon=True)
        self._process.start()
        theirs.close()
        self.handle = ""

    def answer(self) -> Any:
        """Returns its next message. Raises Failed."""
        try:
            answer = self.pipe.recv() if self.pipe.poll(ANSWER_SECONDS) else Failed("a rank does not answer")
        except (EOFError, ConnectionError):
            answer = Failed("a rank has ended")
        if isinstance(answer, Failed):
            raise answer
        return answer

    def kill(self) -> None:
        """Returns when the process is gone."""
        self._process.kill()
        self._process.join()
        self.pipe.close()


class Job:
    """The processes of one backend. With `own_hosts`, each pretends to have a host, so that Theseus uses TCP."""

    def __init__(self, interface: str, backend: str, own_hosts: bool = False) -> None:
        self._store = Rank(_serve_store)
        self._arguments = interface, backend, self._store.answer()
        self._own_hosts = own_hosts
        self._numbers = itertools.count(1)
        self.ranks: list[Rank] = []

    def close(self) -> None:
        for rank in (*self.ranks, self._store):
            rank.kill()

    def fill(self, size: int) -> None:
        """Starts the missing ranks, and forms the group of all."""
        known = len(self.ranks)
        for _ in range(known, size):
            host = {"THESEUS_HOST": f"host-{next(self._numbers)}"} if self._own_hosts else {}
            self.ranks.append(Rank(_serve, *self._arguments, host))
        for rank in self.ranks[known:]:
            rank.handle = rank.answer()
        self.form(self.ranks)

    def form(self, ranks: Sequence[Rank]) -> float:
        """Returns when the last of these ranks finished an all-reduce in their new group, on the monotonic clock."""
        number, handles = next(self._numbers), [rank.handle for rank in ranks]
        for place, rank in enumerate(ranks):
            rank.pipe.send(("join", number, handles, place))
        ends = []
        for rank in ranks:
            ended, rank.handle = rank.answer()
            ends.append(ended)
        return float(max(ends))

    def command(self, *command: Any) -> None:
        """Returns when all ranks have answered."""
        for rank in self.ranks:
            rank.pipe.send(command)
        for rank in self.ranks:
            rank.answer()

    def lose(self, victims: Sequence[Rank]) -> float:
        """Kills ranks amid collectives. Returns the seconds until the last survivor has finished the next one."""
        self.command("run")
        killed = time.monotonic()
        for victim in victims:
            victim.kill()
            self.ranks.remove(victim)
        return self.form(self.ranks) - killed
