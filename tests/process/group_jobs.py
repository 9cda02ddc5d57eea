"""Jobs whose ranks make communicators and calls when a test tells them to, with real agents.

Run as a program, this file is such a rank: it runs each line of its standard input as Python, and then prints a line.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import theseus_py
from theseus_py.agent.client import AgentConnection, find
from theseus_py.errors import TheseusError


class GroupJob:
    """One process for each entry of `hosts`. Without `named`, the processes have no job name."""

    def __init__(self, folder: Path, hosts: list[int], *, named: bool = True, **more: str) -> None:
        self.tag = f"groups-{secrets.token_hex(4)}"
        environment = {key: value for key, value in os.environ.items() if key != "THESEUS_JOB_ID"} | {
            "THESEUS_STATE_DIR": str(folder / "state"),
            "THESEUS_AGENT": f"{sys.executable} -m process.quick_agent 0.5",
            "THESEUS_ADAPT": "on",
            "THESEUS_HEALING": "off",
            "THESEUS_HEARTBEAT_TIMEOUT": "120",
            "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
            **({"THESEUS_JOB_ID": self.tag} if named else {}),
            **more,
        }
        self.ranks = [
            subprocess.Popen(
                [sys.executable, "-m", "process.group_jobs", str(rank)],
                env=environment | {"THESEUS_HOST": f"{self.tag}-{host}", "THESEUS_NICS": f"127.0.{host + 1}.1"},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            for rank, host in enumerate(hosts)
        ]

    def begin(self, ranks: Iterable[int], line: str) -> None:
        for rank in ranks:
            print(line, file=self.ranks[rank].stdin, flush=True)

    def finish(self, ranks: Iterable[int]) -> list[Any]:
        """Returns what the line has left in `result` on each rank."""
        return [json.loads(self.ranks[rank].stdout.readline()) for rank in ranks]  # type: ignore[union-attr]

    def run(self, ranks: Iterable[int], line: str) -> list[Any]:
        ranks = list(ranks)
        self.begin(ranks, line)
        return self.finish(ranks)

    def communicator(self, name: str, ranks: list[int]) -> None:
        """Makes a communicator with an id of its own."""
        (unique_id,) = self.run(ranks[:1], "result = theseus_py.create_unique_id().hex()")
        arguments = f"bytes.fromhex({unique_id!r}), {len(ranks)}, {ranks}.index(rank), name={name!r}"
        self.run(ranks, f"{name} = theseus_py.Communicator.init({arguments})")

    def chosen(self, name: str, ranks: list[int]) -> set[str]:
        """Makes some requests, checks their sums, and returns the schedules that the ranks select then."""
        return set(self.run(ranks, f"result = exercise({name})"))

    def statuses(self) -> list[dict[str, Any]]:
        """Returns the status of each agent that has ranks."""
        found = []
        for agent in find():
            with agent, contextlib.suppress(TheseusError):
                found += [agent.status()] if self.tag in agent.host else []
        return [each for each in found if each["ranks"]]

    def agent_of(self, rank: int) -> AgentConnection:
        from process.agents import eventually

        from theseus_py.agent.client import connect

        pid = self.ranks[rank].pid
        (status,) = eventually(lambda: [s for s in self.statuses() if pid in s["ranks"] and s["log_id"]], "a log")
        return connect(status["job"], status["host"])

    def close(self) -> None:
        agents = [each["pid"] for each in self.statuses()]
        for rank in self.ranks:
            rank.kill()
            rank.communicate()
        for pid in agents:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)


def _serve(rank: int) -> None:
    import numpy as np

    def exercise(communicator: theseus_py.Communicator) -> str:
        for _ in range(200):
            data = np.ones(64, np.float32)
            communicator.all_reduce(data)
            assert (data == communicator.ranks).all()
        return communicator.explain("all_reduce", 64).chosen

    names = {"theseus_py": theseus_py, "np": np, "rank": rank, "exercise": exercise}
    for line in sys.stdin:
        exec(line, names)
        print(json.dumps(names.pop("result", None)), flush=True)


if __name__ == "__main__":
    _serve(int(sys.argv[1]))
