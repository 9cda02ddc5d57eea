"""What a job's record costs: the recorder's CPU time as a share of the ranks' time, and the size of a week.

The share is an upper bound on the cost to a step: it assumes that each rank has one core, and the agent none. It is
that of the busiest agent in a real job of three hosts with one rank each, from the start, when it has most to do. The
leader of 256 hosts with 8 ranks each gets simulated pulses, without the network.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np

import theseus_py
from benchmarks.harness import Result, describe, finish, in_words, parser
from theseus_py.agent.recording.file import RecordFile
from theseus_py.agent.recording.messages import START, Message, Process, Pulse
from theseus_py.agent.recording.narrator import Narrator
from theseus_py.agent.recording.network import Findings
from theseus_py.agent.recording.recorder import Recorder
from theseus_py.agent.recording.samples import Thinner
from theseus_py.record import Nic, Sample
from theseus_py.spawn import Layout, spawn

MODULE = "benchmarks.runtime.recording"
HOSTS, RANKS, NICS = 256, 8, 8
WEEK = 7 * 86400
EVENT_SECONDS = 1200  # between two events of the week
EVENT_BYTES = 300


def rank(seconds: float) -> None:
    """Makes the calls of a DDP job with 8 buckets."""
    buckets = [np.zeros(count, "float32") for count in (1000, *[20_000] * 6, 50_000)]
    with theseus_py.Communicator.from_env() as world:
        end, stop = time.monotonic() + seconds, np.zeros(1, "float32")
        while not stop[0]:
            time.sleep(0.1)
            for bucket in buckets:
                world.all_reduce(bucket)
            stop[0] = time.monotonic() > end
            world.all_reduce(stop)


def agent(folder: str, arguments: list[str]) -> int:
    """Runs an agent, and notes the CPU time of all that its recorder does, in both threads."""
    from theseus_py.agent.__main__ import main as run_agent

    used, wakes, began = [0.0], [0], time.monotonic()
    guarded = Recorder._guarded

    @contextlib.contextmanager
    def counted(recorder: Recorder) -> Iterator[None]:
        before = time.thread_time()
        with guarded(recorder):
            yield
        used[0] += time.thread_time() - before
        wakes[0] += 1

    def whole_thread(run: Callable[[RecordFile], None]) -> Callable[[RecordFile], None]:
        def timed(file: RecordFile) -> None:
            run(file)
            used[0] += time.thread_time()

        return timed

    with patch.object(Recorder, "_guarded", counted), patch.object(RecordFile, "_run", whole_thread(RecordFile._run)):
        status = run_agent(arguments)
    Path(folder, f"{os.getpid()}.new").write_text(json.dumps([used[0], wakes[0], time.monotonic() - began]))
    Path(folder, f"{os.getpid()}.new").replace(Path(folder, f"{os.getpid()}.cpu"))
    return status


async def wake_up_seconds() -> float:
    """Returns the CPU time that the event loop needs to wake a task."""
    before = time.thread_time()
    for _ in range(1000):
        await asyncio.sleep(0.001)
    return (time.thread_time() - before) / 1000


def real_job(seconds: float) -> float:
    """Returns the busiest recorder's share of one core."""
    with tempfile.TemporaryDirectory() as folder:
        settings = {
            "THESEUS_AGENT": f"{sys.executable} -m {MODULE} agent {folder}",
            "THESEUS_RECORD_DIR": folder,
            "THESEUS_JOB_ID": f"recording-{os.getpid()}",
            "PYTHONPATH": str(Path(__file__).resolve().parents[2]),
        }
        spawn([sys.executable, "-m", MODULE, "rank", str(seconds)], Layout(3, 3, 2), environment=settings)
        deadline = time.monotonic() + 30
        while len(files := list(Path(folder).glob("*.cpu"))) < 3 and time.monotonic() < deadline:
            time.sleep(0.1)
        if len(files) < 3 or not all(b'"steps"' in each.read_bytes() for each in Path(folder).glob("*.jsonl")):
            raise RuntimeError("the agents have not recorded the job; the machine may be too busy")
        wake_up = asyncio.run(wake_up_seconds())
        rows: list[Any] = [json.loads(each.read_text()) for each in files]
        return float(max((used + wakes * wake_up) / life for used, wakes, life in rows))


def large_leader(seconds: int) -> tuple[float, int]:
    """Returns the leader's share of one core for each of its ranks, and the bytes of its first lines."""
    draw, nics = random.Random(1), tuple(Nic(f"mlx5_{each}", 50e9) for each in range(NICS))
    members = {f"gpu-node-{each:04}": "10.0.0.1" for each in range(HOSTS)}
    pulses = {}
    for place, host in enumerate(members):
        ranks = range(place * RANKS, (place + 1) * RANKS)
        same = "w" * 32, "d" * 32, HOSTS, 60.0, True
        processes = tuple(Process(each, each, *same, draw.uniform(0.2, 0.4)) for each in ranks)
        pulses[host] = msgspec.msgpack.encode(Pulse(host, START, 0, processes, nics, 2.5, 1e10))
    narrator, size, before = Narrator(), 0, time.thread_time()
    decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Message)
    for now in range(1, seconds + 1):
        for host, payload in pulses.items():
            narrator.take(host, decoder.decode(payload), now)
        narrator.name_hosts(members)
        for line in narrator.second(now, 1.8e9 + now, members, 0.0, True):
            narrator.hear(line)
            size += len(msgspec.json.encode(line))
        for _ in range(4):
            narrator.events(now, 1.8e9 + now, Findings(True), -1, True)
    return (time.thread_time() - before) / seconds / RANKS, size


def week_bytes() -> int:
    """Returns the bytes of a week's samples and events."""
    thinner, size = Thinner(), 0
    late = tuple((2000 + each, "gpu-node-0250", 0.123) for each in range(3))
    for age in range(WEEK):
        samples = thinner.add(Sample(1.8e9 + age, 1.0, 2.4567, 0.3123, 1.2345e10, late), age)
        if age % EVENT_SECONDS == 0:
            samples += thinner.before_event(1.8e9 + age)
            size += EVENT_BYTES
        size += sum(len(msgspec.json.encode(each)) + 1 for each in samples)
    return size


def main() -> int:
    """Entry point: 0, or 1 if --check and a target is missed."""
    made = parser(__doc__)
    given = made.parse_args()
    machine = describe()
    print(in_words(machine))
    share = real_job(20 if given.quick else 120)
    leader, first_lines = large_leader(50)
    results = [
        Result("the busiest recorder of a real job", 100 * share, 0.5, "% of a step"),
        Result(f"the leader of {HOSTS} hosts", 100 * leader, 0.5, "% of a step"),
        Result(f"a week of them, with {WEEK // EVENT_SECONDS} events", (first_lines + week_bytes()) / 1e6, 5, "MB"),
    ]
    return finish(given, machine, results)


if __name__ == "__main__":
    if sys.argv[1:2] == ["rank"]:
        rank(float(sys.argv[2]))
    else:
        sys.exit(agent(sys.argv[2], sys.argv[3:]) if sys.argv[1:2] == ["agent"] else main())
