"""Runs a PyTorch job through the faults of a plan (chaos_plan.py), and asserts what must hold under any faults.

- No byte is wrong, and the job neither hangs nor ends while a path is left.
- The agents find a leader under the faults, and name no NIC that has had none.
- After the faults, all marks are undone, and every NIC carries data.
- When a host is cut off for good, every rank's error names a rank of that host and the setting.
"""

from __future__ import annotations

import json
import re
import secrets
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from cluster.chaos_plan import Fault, Nic, Plan

from theseus_py import AGENT_COMMAND
from theseus_py.testbed import Traffic
from theseus_py.testbed.job import Job

RANK = Path(__file__).with_name("chaos_rank.py")
WAIT_LIMIT = 90.0  # bounds a wait for something that must come; nothing is measured
TURNS = 6  # two of each size
BLAME_SECONDS = 3.0  # for which the lasting faults stay at least, so that the agents come to a verdict
# PyTorch's store has a fixed port, and does not survive a reset.
NOT_THE_STORE = "sport ge :32768 and dport ge :32768"
QUOTED_FAILURE = r"rank (\d+) \([^)]*\) exited with status 1 .*? had failed: (.*?)( \(in gloo|; another group|$)"


class Network(Protocol):
    def launch(self, command: list[str], **options: Any) -> Job: ...
    def cap(self, host: int, nic: int, fraction: float, direction: str) -> None: ...
    def silence(self, host: int, is_one_way: bool) -> None: ...
    def reset(self, host: int, which: str) -> None: ...
    def address(self, host: int, nic: int) -> str: ...
    def bytes(self) -> list[list[Traffic]]: ...


class Chaos:
    """`elements`: of the largest calls, which must keep the NICs busy."""

    def __init__(self, network: Network, plan: Plan, folder: Path, elements: int) -> None:
        self.network, self.plan, self.folder = network, plan, folder
        self.nics = [(host, nic) for host in range(plan.hosts) for nic in range(plan.nics)]
        self.began, self.turns = time.monotonic(), 0
        self.caps: list[Fault] = []
        self.fractions = {(nic, way): 1.0 for nic in self.nics for way in ("in", "out")}
        self.ever_capped: set[str] = set()  # by address
        self.agents: dict[int, dict[str, Any]] = {}  # the latest word of each host's
        self.killed: set[int] = set()
        self.wrongly_named: set[str] = set()
        self.errors: dict[int, str] = {}
        self.note(str(plan))
        names = {"THESEUS_JOB_ID": f"chaos-{secrets.token_hex(4)}", "THESEUS_STATE_DIR": str(folder / "state")}
        self.job = network.launch(
            [sys.executable, str(RANK), str(folder), str(elements), str(plan.sub_groups)],
            ranks_per_host=plan.ranks_per_host,
            own_nics=plan.own_nics,
            environment=plan.settings | names | {"THESEUS_AGENT": AGENT_COMMAND},
            on_line=self.hear,
        )

    def run(self) -> None:
        try:
            self.until(lambda: self.turns > 0 and self.agents_are_calm(), "the job and its agents start")
            self.inject()
            self.until(self.agents_watch, "the agents watch under the faults")
            self.goes_on(BLAME_SECONDS)
            self.note("all faults end")
            self.set_caps([])
            self.until(self.agents_are_calm, "all marks are undone")
            self.until(self.all_nics_carry_data, "every NIC carries data")
            named = sorted(self.wrongly_named)  # a cut leaves the agents no way to tell
            self.finish() if self.plan.cut_host is None else self.cut_off(self.plan.cut_host)
            assert not named, f"healthy NICs were named: {named}"
        finally:
            self.job.kill()

    def note(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:6.2f} s, turn {self.turns}: {text}", flush=True)

    def hear(self, rank: int, line: str) -> None:
        word, _, rest = line.partition(" ")
        if word == "turn":
            self.turns += 1
        elif word == "agent":
            self.hear_agent(rank // self.plan.ranks_per_host, json.loads(rest))
        else:
            self.note(f"rank {rank}: {line}")
            if word == "error":
                self.errors[rank] = rest

    def hear_agent(self, host: int, agent: dict[str, Any]) -> None:
        if agent["pid"] in self.killed:
            return
        if agent["judges"] and marks_of(agent) != marks_of(self.agents.get(host, {})):
            self.note(f"the leader, on host {host}, has the marks {marks_of(agent)}")
        self.agents[host] = agent
        self.wrongly_named |= {nic["address"] for nic in agent["slow"] or ()} - self.ever_capped

    def pump(self, seconds: float) -> None:
        self.job.pump(seconds)
        if len(self.job.running()) < len(self.job.processes):
            self.job.pump(0.5)
            raise AssertionError(f"a rank has ended while a path was left: {self.errors}")

    def until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + WAIT_LIMIT
        while not condition():
            assert time.monotonic() < deadline, f"it did not come to this: {what}; the agents: {self.agents}"
            self.pump(0.1)
        self.note(what)

    def goes_on(self, seconds: float = 0) -> None:
        self.pump(0)  # earlier turns do not count
        wanted, end = self.turns + TURNS, time.monotonic() + seconds
        self.until(lambda: self.turns >= wanted and time.monotonic() >= end, "the job goes on")

    def inject(self) -> None:
        faults, began = self.plan.faults, time.monotonic()
        events = [(fault.start, True, fault) for fault in faults]
        events += [(fault.end, False, fault) for fault in faults if fault.kind == "cap" and fault.end is not None]
        for at, begins, fault in sorted(events, key=lambda event: event[0]):
            while (left := began + at - time.monotonic()) > 0:
                self.pump(left)
            self.note(f"{fault}{'' if begins else ' ends'}")
            if fault.kind == "cap":
                self.set_caps([*self.caps, fault] if begins else [each for each in self.caps if each is not fault])
            elif fault.kind == "reset":
                sources = [f" and src {self.network.address(*nic)}" for nic in fault.nics]
                self.network.reset(fault.hosts[0], f"( {NOT_THE_STORE}{''.join(sources)} )")
            else:
                self.kill_agents(fault.hosts)

    def set_caps(self, caps: list[Fault]) -> None:
        """Where caps overlap, the lowest holds."""
        self.caps = caps
        self.ever_capped |= {self.network.address(*nic) for cap in caps for nic in cap.nics}
        for (nic, way), before in self.fractions.items():
            fraction = min((c.fraction for c in caps if nic in c.nics and c.direction in (way, "both")), default=1)
            if fraction != before:
                self.network.cap(*nic, fraction, way)
                self.fractions[nic, way] = fraction

    def kill_agents(self, hosts: tuple[int, ...]) -> None:
        for host in hosts:
            pid = self.agents.pop(host)["pid"]
            self.killed.add(pid)
            (self.folder / f"kill-{pid}").touch()

    def agents_watch(self) -> bool:
        watching = [each for each in self.agents.values() if each["leader"] and each["watched"]]
        return len(watching) == self.plan.hosts and any(each["judges"] for each in watching)

    def agents_are_calm(self) -> bool:
        return self.agents_watch() and not any(map(marks_of, self.agents.values()))

    def all_nics_carry_data(self) -> bool:
        before = self.network.bytes()
        self.goes_on()
        after = self.network.bytes()
        sent: dict[Nic, int] = {(h, n): after[h][n].sent - before[h][n].sent for h, n in self.nics}
        return min(sent.values()) > max(sent.values()) / 20

    def finish(self) -> None:
        (self.folder / "stop").touch()
        self.job.wait(WAIT_LIMIT)

    def cut_off(self, host: int) -> None:
        self.note(f"host {host} is cut off")
        self.set_caps([Fault("cap", 0, None, tuple(nic for nic in self.nics if nic[0] == host))])
        self.network.silence(host, self.plan.cut_is_one_way)
        ranks, deadline = range(len(self.job.processes)), time.monotonic() + WAIT_LIMIT
        while self.job.running():
            assert time.monotonic() < deadline, f"ranks {self.job.running()} hang without a path: {self.errors}"
            self.job.pump(0.1)
        self.job.pump(0)
        self.note("all ranks have ended")
        for rank in ranks:
            is_cut = rank // self.plan.ranks_per_host == host
            peers = {peer for peer in ranks if (peer // self.plan.ranks_per_host == host) != is_cut}
            error = self.cause_of(rank)
            assert peers & set(map(int, re.findall(r"rank (\d+)", error))), f"rank {rank} names no peer: {error}"
            assert "THESEUS_HEARTBEAT_TIMEOUT" in self.errors[rank], f"rank {rank} names no setting: {self.errors}"

    def cause_of(self, rank: int) -> str:
        """A rank's error. Where it quotes the failure of another's group, that gets the world's rank numbers."""
        error = self.errors.get(rank, "none")
        if not (found := re.search(QUOTED_FAILURE, error)):
            return error
        original = self.errors[int(found[1])]
        assert re.sub(r"rank \d+", "rank", found[2]) in re.sub(r"rank \d+", "rank", original), (error, original)
        return error[: found.start(2)] + self.cause_of(int(found[1]))


def marks_of(agent: dict[str, Any]) -> list[str]:
    """The NICs that an agent names, its other causes, and the NICs that plans avoid, which only the leader knows."""
    marks = [f"named {nic['address']}" for nic in agent.get("slow") or ()]
    marks += [f"{each['kind']} {[nic['address'] for nic in each['nics']]}" for each in agent.get("causes") or ()]
    health = agent.get("health") or ()
    return marks + [f"avoided {h, n}" for h, row in enumerate(health) for n, left in enumerate(row) if left < 1]
