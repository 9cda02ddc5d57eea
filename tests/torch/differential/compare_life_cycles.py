"""Runs drawn life cycles on gloo and with gloo replaced, and compares the data of all calls.

    python tests/torch/differential/compare_life_cycles.py --count 500
    python tests/torch/differential/compare_life_cycles.py --count 4 --agents

gloo survives only some restarts during a join, so it runs without them, and Theseus has to survive all. With --agents,
the hosts have virtual NICs. One of them slows down at the end, and the first job's record must say that it has healed.
"""

import argparse
import collections
import contextlib
import fcntl
import gc
import hashlib
import multiprocessing
import os
import pprint
import signal
import sys
import tempfile
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from life_cycles import draw

from theseus_py import _core
from theseus_py.agent.client import find
from theseus_py.errors import TheseusError
from theseus_py.torch import factory

WAIT_LIMIT = 60
ARRIVAL_SECONDS = 0.04
RATE = 10e6


class Rank:
    """What a process does at the events."""

    def __init__(self, folder):
        self.folder, self.groups, self.joins, self.stores = folder, {}, collections.Counter(), []

    def join(self, name, rank, size):
        # Theseus gets the store of the job's last world again. gloo would read old addresses there.
        self.joins[name] += "THESEUS_REPLACE_GLOO" not in os.environ
        store = dist.FileStore(str(self.folder / f"{name}-{self.joins[name]}"), -1)
        self.stores.append(store)  # the last one to end removes the file
        limit = timedelta(seconds=WAIT_LIMIT / 2)
        if name.startswith("world"):
            dist.init_process_group("gloo", store=store, rank=rank, world_size=size, timeout=limit)
            self.groups[name] = dist.group.WORLD._get_backend(torch.device("cpu"))
        else:
            self.groups[name] = dist.ProcessGroupGloo(store, rank, size, limit)
        assert (type(self.groups[name]) is dist.ProcessGroupGloo) != ("THESEUS_REPLACE_GLOO" in os.environ)

    def end(self, name):
        group = self.groups.pop(name)
        dist.destroy_process_group() if name.startswith("world") else group.shutdown()

    def set(self, name, value):
        os.environ[name] = value

    def call(self, name, kind, count, seed):
        group = self.groups[name]
        rank, size = group.rank(), group.size()
        data = torch.randint(1000, (size, count), generator=torch.Generator().manual_seed(seed + rank)).float()
        result = data.clone()
        works = {
            "all_reduce": lambda: [group.allreduce([result])],
            "broadcast": lambda: [group.broadcast(result, seed % size)],
            "all_gather": lambda: [group.allgather([list(result)], [data[0]])],
            "all_to_all": lambda: [group.alltoall_base(result, data, [], [])],
            "ring": lambda: [group.send([data], (rank + 1) % size, 0), group.recv([result], (rank - 1) % size, 0)],
            "barrier": lambda: [group.barrier()],
        }["barrier" if kind == "ring" and size == 1 else kind]()
        for work in works:
            work.wait()
        return hashlib.sha256(result.numpy()).hexdigest()

    def leave(self, how):
        for name in list(self.groups) if how == "destroy" else ():
            self.end(name)
        os.kill(os.getpid(), signal.SIGKILL) if how == "kill" else os._exit(0)

    def train(self):
        for _ in range(5):
            data = torch.ones(1 << 19)
            dist.all_reduce(data)
            assert data.eq(dist.get_world_size()).all()

    def slow_down(self):
        _core.set_nic_rate(os.environ["THESEUS_HOST"], 1, RATE / 10)


class Process:
    def __init__(self, folder, settings):
        self.pipe, theirs = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("fork").Process(target=self.serve, args=(theirs, folder, settings))
        self.process.start()
        theirs.close()

    @staticmethod
    def serve(pipe, folder, settings):
        os.environ.update(settings)
        os.dup2(os.open(folder / "output", os.O_WRONLY | os.O_APPEND), 2)
        rank = Rank(folder)
        while True:
            what, arguments = pipe.recv()
            pipe.send(getattr(rank, what)(*arguments))

    def begin(self, what, *arguments):
        self.pipe.send((what, arguments))

    def result(self):
        if not self.pipe.poll(WAIT_LIMIT):
            raise TimeoutError("it hangs")
        return self.pipe.recv()

    def close(self):
        self.process.kill()
        self.process.join()
        self.pipe.close()


class Run(contextlib.ExitStack):
    def __init__(self, life, folder, *, replaced, agents):
        super().__init__()
        self.life, self.folder, self.replaced, self.agents = life, folder, replaced, agents
        self.processes = [self.start(number) for number in range(len(life.hosts))]

    def start(self, number):
        host, tag = self.life.hosts[number], self.folder.name
        settings = {"THESEUS_HOST": f"{tag}-{host}", "THESEUS_AGENT": "on" if self.agents else "off"}
        if self.replaced:
            settings["THESEUS_REPLACE_GLOO"] = "1"
        if self.life.are_named:
            settings["THESEUS_JOB_ID"] = f"{tag}-{'trainer' if number in self.life.jobs[0] else 'server'}"
        if self.agents:
            settings |= {"THESEUS_NICS": f"127.0.{host + 1}.1,127.0.{host + 1}.2", "THESEUS_NIC_RATE": str(RATE)}
            settings["THESEUS_RECORD_DIR"] = str(self.folder)
        return self.enter_context(contextlib.closing(Process(self.folder, settings)))

    def play(self, event):
        members = [self.processes[number] for number in event.processes]
        if event.what == "join":
            self.begin_join(event)
            return [each.result() for each in members]
        if event.what != "leave":
            return self.on_all(event.processes, event.what, *event.arguments)
        if self.agents and not self.life.are_named:
            self.until(
                "the jobs' agents have met",
                lambda: self.most_members() == len(self.life.hosts),
                lambda: time.sleep(0.5),
            )
        time.sleep(5 * self.agents)
        for each in members:
            each.begin("leave", *event.arguments)
        for each in members:
            each.process.join(WAIT_LIMIT)
        return [each.process.exitcode for each in members]

    def begin_join(self, event):
        size, doomed = len(event.processes), {}
        arrivals = event.arrivals if self.replaced and event.arrivals else range(size)
        for rank in arrivals:
            process = self.processes[event.processes[rank]]
            if rank in doomed:
                # A process that is killed while it writes to torch's file store hangs all readers, on gloo too.
                with open(self.folder / f"{event.arguments[0]}-0", "ab") as store:
                    fcntl.flock(store, fcntl.LOCK_EX)
                    doomed[rank].close()
            elif arrivals.count(rank) > 1:
                process = doomed[rank] = self.start(event.processes[rank])
            process.begin("join", *event.arguments, rank, size)
            time.sleep(ARRIVAL_SECONDS * (len(arrivals) > size))

    def on_all(self, numbers, what, *arguments):
        for number in numbers:
            self.processes[number].begin(what, *arguments)
        return [self.processes[number].result() for number in numbers]

    def most_members(self):
        counts = [0]
        for agent in find():
            with agent, contextlib.suppress(TheseusError):
                counts += [len(agent.status()["members"])] if self.folder.name in agent.host else []
        return max(counts)

    @staticmethod
    def until(what, condition, meanwhile):
        deadline = time.monotonic() + WAIT_LIMIT
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"not in time: {what}")
            meanwhile()

    def heal(self):
        def train():
            self.on_all(self.life.jobs[0], "train")

        def has_healed():
            # Failover alone may heal, so plans must also have reached the ranks.
            records = "".join(file.read_text() for file in self.folder.glob("*.jsonl"))
            return '"what":"healed"' in records and '"schedule":"heal.' in records

        self.until("only the first job's hosts are left", lambda: self.most_members() == len(self.life.jobs[0]), train)
        train()
        self.on_all([1], "slow_down")
        self.until("the job heals", has_healed, train)


def results_of(life, *, replaced, agents=False):
    """The results of all events; a text if one has failed."""
    with tempfile.TemporaryDirectory(prefix="life", ignore_cleanup_errors=True) as name:
        (output := Path(name) / "output").touch()
        results = []
        with Run(life, Path(name), replaced=replaced, agents=agents) as run:
            try:
                for event in life.events:
                    results += [run.play(event)]
                if agents:
                    run.heal()
            except (EOFError, OSError) as error:
                return f"{error!r} at {life.events[len(results) :][:1]}\n{output.read_text()}"
        return results


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="programs")
    parser.add_argument("--agents", action="store_true", help="run agents, and require healing at the end")
    parser.add_argument("--verbose", action="store_true", help="show the programs")
    options = parser.parse_args()
    os.environ.update(GLOO_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)
    factory.compiled_adapter()  # loaded once, instead of by each rank
    gc.freeze()
    counts = collections.Counter()
    for seed in range(options.first, options.first + options.count):
        life = draw(seed, own_hosts=options.agents)
        if options.verbose:
            pprint.pprint(life, width=160)
        sys.stdout.flush()
        control, ours = results_of(life, replaced=False), results_of(life, replaced=True, agents=options.agents)
        agrees = ours == control and not isinstance(ours, str)
        if not agrees:
            print(
                f"seed {seed}: "
                + (f"gloo: {control}" if isinstance(control, str) else ours if isinstance(ours, str) else "other data")
            )
        counts.update(
            [agrees, *(event.what for event in life.events), *("restart" for each in life.events if each.arrivals)]
        )
    print(f"{counts['join']} joins, {counts['restart']} with a restart; {counts['set']} changes of settings")
    print(f"{counts[True]} life cycles agree with gloo, {counts[False]} differ")
    return int(counts[False] > 0)


if __name__ == "__main__":
    sys.exit(main())
