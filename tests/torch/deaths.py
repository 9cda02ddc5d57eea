"""Scenes in which ranks of a reconfigurable group die: python tests/torch/deaths.py BACKEND [SCENE ...].

The ranks are forked from this process, which commands them. BACKEND is "theseus", or "gloo" to replace that. Where
torch lacks the reconfigure interface, the Python adapter's methods are called directly. The functions `carried_*` do
not depend on torch's release, and run only if they are named.
"""

import contextlib
import itertools
import multiprocessing
import os
import signal
import sys
import tempfile
import threading
import time
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

sys.path.remove(str(Path(__file__).resolve().parent))

import torch
import torch.distributed as dist

from theseus_py import _core
from theseus_py.agent.client import connect
from theseus_py.errors import TheseusError
from theseus_py.torch import compat, factory

HAS_INTERFACE = hasattr(dist, "_reconfigure")
NEVER = timedelta(hours=1)  # so that a wait for a timeout fails the scene
ANSWER_SECONDS = 60
uuids = itertools.count(1)


class Member:
    """What a rank does on command."""

    def __init__(self, backend):
        if HAS_INTERFACE:
            place = {"store": dist.HashStore(), "rank": 1, "world_size": 7}  # nobody else comes to that store
            dist.init_process_group(backend, **place, timeout=NEVER, enable_reconfigure=True)
            self.group = dist.group.WORLD
            assert dist._supports_reconfigure() and dist.get_backend() == backend
        else:
            self.group = factory.create(dist.HashStore(), 1, 7, NEVER.total_seconds(), "", [], reconfigurable=True)

    def handle(self):
        return self.group.get_reconfigure_handle()

    def join_part(self, file, rank, size, lineage):
        """Joins a sub-group, which replaces the last one of its lineage."""
        store = dist.FileStore(file, size)
        backend = factory.create(store, rank, size, NEVER.total_seconds(), "", [], lineage=lineage)
        self.part = compat.group_around(backend, store)

    def gather_in_part(self, calls, seconds):
        """At rank 1, so slowly that each call needs an agreement."""
        options = dist.GatherOptions()
        options.rootRank, options.timeout = 1, timedelta(seconds=seconds)
        outputs = [[torch.ones(1) for _ in range(self.part.size())]] if self.part.rank() == 1 else []
        for _ in range(calls):
            time.sleep(0.06)
            self.part.gather(outputs, [torch.ones(1)], options).wait()

    def join(self, uuid, handles, timeout=None):
        if HAS_INTERFACE:
            dist._reconfigure(uuid, handles, timeout=timeout).wait()
            return dist.get_rank(), dist.get_world_size()
        self.group.reconfigure(SimpleNamespace(uuid=uuid, handles=handles, timeout=timeout)).wait()
        return self.group.rank(), self.group.size()

    def join_and_abort(self, uuid, handles):
        """Aborts again and again, since nothing tells when the join has begun."""
        over = threading.Event()

        def abort():
            while not over.wait(0.05):
                self.group.abort()

        thread = threading.Thread(target=abort)
        thread.start()
        try:
            return self.join(uuid, handles)
        finally:
            over.set()
            thread.join()

    def reduce(self, calls, elements):
        for _ in range(calls):
            self.group.allreduce([tensor := torch.ones(elements)]).wait()
            assert (tensor == self.group.size()).all()

    def gather(self):
        pids = [torch.zeros(1, dtype=torch.int64) for _ in range(self.group.size())]
        self.group.allgather([pids], [torch.tensor([os.getpid()])]).wait()
        return [each.item() for each in pids]


def serve(pipe, backend, environment):
    """Settings are read once, so the parent must not have read any."""
    os.environ.update(environment)
    member = Member(backend)
    while True:
        method, *arguments = pipe.recv()
        try:
            pipe.send(getattr(member, method)(*arguments))
        except RuntimeError as error:
            pipe.send(f"{type(error).__name__}: {error}")


class Rank:
    def __init__(self, **environment):
        self.pipe, theirs = multiprocessing.Pipe()
        arguments = theirs, sys.argv[1], environment
        self.process = multiprocessing.get_context("fork").Process(target=serve, args=arguments, daemon=True)
        self.process.start()
        theirs.close()
        [self.handle] = do([self], "handle")
        assert self.handle.startswith("theseus:"), self.handle

    def kill(self):
        self.process.kill()
        self.process.join()


def tell(ranks, *command):
    for rank in ranks:
        rank.pipe.send(command)


def answers(ranks):
    assert all(rank.pipe.poll(ANSWER_SECONDS) for rank in ranks), "a rank hangs"
    return [rank.pipe.recv() for rank in ranks]


def do(ranks, *command):
    tell(ranks, *command)
    return answers(ranks)


def handles_of(ranks):
    return [rank.handle for rank in ranks]


def assert_group(ranks):
    assert do(ranks, "gather") == [[rank.process.pid for rank in ranks]] * len(ranks)


def form(ranks):
    places = do(ranks, "join", next(uuids), handles_of(ranks))
    assert places == [(rank, len(ranks)) for rank in range(len(ranks))], places
    assert_group(ranks)
    return ranks


def form_part(ranks, lineage=""):
    with tempfile.TemporaryDirectory() as folder:
        for place, rank in enumerate(ranks):
            tell([rank], "join_part", f"{folder}/store", place, len(ranks), lineage)
        assert answers(ranks) == [None] * len(ranks)
    assert do(ranks, "gather_in_part", 4, ANSWER_SECONDS) == [None] * len(ranks)


def assert_errors(results, *words):
    assert all(isinstance(each, str) and all(word in each for word in words) for each in results), results


def scene_ranks_follow_the_handles():
    ranks = form([Rank() for _ in range(3)])
    form(ranks[::-1])
    form(ranks[:1]), form(ranks[1:])
    do(ranks, "join", next(uuids), set(handles_of(ranks)))
    assert_group(sorted(ranks, key=lambda rank: rank.handle))


def scene_rank_0_and_another_die_in_a_call_and_are_replaced():
    for hosts in ("aaaaa", "abbcd"):
        ranks = form([Rank(THESEUS_HOST=host) for host in hosts])
        survivors = [ranks[1], ranks[3], ranks[4]]
        tell(survivors, "gather")
        ranks[0].kill(), ranks[2].kill()
        assert_errors(answers(survivors), "ended")
        form(survivors)
        form([Rank(THESEUS_HOST=hosts[0]), *survivors, Rank(THESEUS_HOST="e")])


def scene_a_member_dies_during_the_reconfiguration():
    ranks = form([Rank() for _ in range(7)])
    for victim, has_begun in itertools.product((0, 2), (False, True)):
        handles, dead = handles_of(ranks), ranks.pop(victim)
        uuid, early, late = next(uuids), ranks[:-1], ranks[-1:]
        tell([*early, dead] if has_begun else early, "join", uuid, handles)
        assert not ranks[0].pipe.poll(0.2), "the join must wait for members that are only late"
        dead.kill()
        assert_errors(answers(early), "DistBackendError", "ended")
        assert_errors(do(late, "join", uuid, handles), "DistBackendError", "ended")
        form(ranks)


def scene_a_member_that_never_comes_is_named_or_the_join_is_aborted():
    ranks = [Rank(), Rank()]
    assert_errors(do(ranks[:1], "join", next(uuids), handles_of(ranks), timedelta(seconds=0.3)), "rank 1 of 2 did not")
    assert_errors(do(ranks[:1], "join_and_abort", next(uuids), handles_of(ranks)), "was aborted")
    form(ranks)


def scene_bad_arguments_leave_the_group_usable():
    ranks = [Rank(), Rank()]
    assert_errors(do(ranks, "gather"), "call reconfigure first")
    own, other = handles_of(form(ranks))
    used = next(uuids) - 1
    for arguments, words in (
        ((used, [own]), "already used"),
        ((0, []), "own handle"),
        ((0, [other]), "own handle"),
        ((0, [own, other, own]), "twice"),
        ((0, [own, "gloo:1"]), "not a handle"),
        ((0, [own, other[:30]]), "not a handle"),
        ((0, [own, other], timedelta(0)), "must be positive"),
    ):
        assert_errors(do(ranks[:1], "join", *arguments), "InvalidArgument", words)
    assert_group(ranks)


def carried_votes():
    """Only a group that gets replaced gives up on the votes of a dead rank at once. Others wait, here in vain."""
    ranks = form([Rank(THESEUS_HOST=host, THESEUS_ADAPT="on") for host in "abc"])
    for lineage, seconds, word in (("", 0.01, "no agreement"), ("replaced", 1, "ended")):
        victim = Rank(THESEUS_HOST="d", THESEUS_ADAPT="on")  # no neighbour of rank 0 in the agreement's tree
        form_part([*ranks, victim], lineage)
        victim.kill()
        assert_errors(do(ranks[:1], "gather_in_part", 4, seconds), word)


def carried_tuning():
    """The tuner rightly begins again when the machine's load changes the times. Such a run shows nothing."""
    assert any(keeps_its_tuning() for _ in range(10)), "the tuner began again in every run"


def keeps_its_tuning():
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        log.touch()
        told = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "TUNING", "NCCL_DEBUG_FILE": str(log)}

        def searches_after_calls():
            assert do(ranks, "reduce", 50, 1 << 16) == [None] * len(ranks)
            return log.read_text().count("the tuner keeps")

        ranks = form([Rank(THESEUS_TUNE="on"), Rank(THESEUS_TUNE="on", **told)])
        rounds = next(each for each in range(1, 200) if searches_after_calls())
        ranks[0].kill()
        ranks = form([Rank(THESEUS_TUNE="on"), ranks[1]])
        searches = {searches_after_calls() for _ in range(4 * rounds)}
        if "the tuner begins again" in log.read_text():
            for each in ranks:
                each.kill()
            return False
        assert searches == {1}, "the same shape was tuned again"
        ranks = form([*ranks, Rank(THESEUS_TUNE="on")])
        assert any(searches_after_calls() == 2 for _ in range(200)), "another shape was not tuned"
        return True


def carried_agents_and_healing():
    job, rate, agents = f"deaths-{os.getpid()}", 25_000_000, {}

    def start(host):
        nics = f"127.0.{ord(host)}.1,127.0.{ord(host)}.2"
        settings = {"JOB_ID": job, "HOST": f"{job}-{host}", "NICS": nics, "NIC_RATE": str(rate), "AGENT": "on"}
        return Rank(**{f"THESEUS_{name}": value for name, value in settings.items()})

    def wait_for(hosts, wanted, traffic=False):
        """Until the agents of just these hosts, in this order, have a log, and `wanted` holds for each one's status."""
        deadline, statuses = time.monotonic() + ANSWER_SECONDS, []
        while time.monotonic() < deadline:
            do([ranks[host] for host in hosts], "reduce", 2, 1 << 18) if traffic else time.sleep(0.1)
            with contextlib.suppress(TheseusError):
                statuses = []
                for host in hosts:
                    with connect(job, f"virtual:{job}-{host}") as agent:
                        statuses.append(agent.status())
                    agents[host] = statuses[-1]["pid"]
                orders = {"".join(member["host"][-1] for member in each["members"]) for each in statuses}
                if orders == {hosts} and all(
                    each["has_quorum"] and each["log_id"] and wanted(each) for each in statuses
                ):
                    return
        raise AssertionError(f"{hosts}: {statuses}")

    def is_marked(status):
        return any(each["name"] == "healing" and each["values"][0] for each in status["attributes"])

    def is_avoided(status):
        return any(row["schedule"].startswith("heal.") for each in status["communicators"] for row in each["schedules"])

    ranks = {host: start(host) for host in "abcd"}
    try:
        form(list(ranks.values()))
        wait_for("abcd", lambda status: status["monitor"]["watched"], traffic=True)
        _core.set_nic_rate(f"{job}-b", 1, rate // 10)
        wait_for("abcd", is_avoided, traffic=True)
        form_part([ranks[host] for host in "db"])  # it outlives the deaths
        for host in "ac":  # half of the voters
            ranks.pop(host).kill()
            os.kill(agents.pop(host), signal.SIGKILL)
        form([ranks[host] for host in "bd"])
        wait_for("bd", is_marked)  # without traffic, no monitor can find the NIC again
        assert do([ranks[host] for host in "db"], "gather_in_part", 1, ANSWER_SECONDS) == [None] * 2
        ranks |= {host: start(host) for host in "ea"}
        form([ranks[host] for host in "edab"])
        form_part([ranks[host] for host in "ba"], "part")  # it is newer, but must not give the hosts' order
        wait_for("edab", is_marked)
        wait_for("edab", is_avoided, traffic=True)
        form([ranks["d"]])
        wait_for("d", lambda status: True)
    finally:
        for pid in agents.values():
            os.kill(pid, signal.SIGTERM)


def main():
    if sys.argv[1] == "gloo":
        os.environ["THESEUS_REPLACE_GLOO"] = "1"
    if not HAS_INTERFACE:
        os.environ["THESEUS_TORCH_ADAPTER"] = "python"
    os.environ.update(THESEUS_AGENT="off", THESEUS_RECORD_DIR="off", GLOO_SOCKET_IFNAME="lo")
    for name in sys.argv[2:] or [name for name in globals() if name.startswith("scene_")]:
        globals()[name]()
        for child in multiprocessing.active_children():
            child.kill()
        print(name, flush=True)


if __name__ == "__main__":
    main()
