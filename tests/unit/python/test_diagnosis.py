"""The judgement of `theseus diagnose`, on made-up evidence."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from theseus_py.diagnosis.evidence import Call, Cause, Evidence, Host, Late, Member, Place, Process, SlowNic, Wait
from theseus_py.diagnosis.verdict import judge


class Scene:
    """A job with one process per rank of "world", and four ranks per host."""

    def __init__(self, ranks: int = 8, **groups: Iterable[int]) -> None:
        self.groups = {"world": list(range(ranks))} | {name: list(members) for name, members in groups.items()}
        self.calls: dict[int, list[tuple[str, Call]]] = {rank: [] for rank in range(ranks)}
        self.waits: dict[tuple[int, str], Wait] = {}
        self.extra: dict[int, dict[str, Any]] = {rank: {} for rank in range(ranks)}
        self.failure = ""
        self.profiled = False

    def call(self, rank: int, group: str, kind: str = "AllReduce", peer: int = -1, age: float = 5.0) -> int:
        """Enters a call, and returns its request."""
        before = sum(name == group and each.request > 0 for name, each in self.calls[rank])
        request = 0 if kind in ("send", "recv") else before + 1
        self.calls[rank].append((group, Call(kind, request, 10, peer=peer, order=len(self.calls[rank]) + 1, age=age)))
        return request

    def block(self, rank: int, group: str, kind: str = "AllReduce", peer: int = -1, seconds: float = 5.0) -> None:
        request = self.call(rank, group, kind, peer, seconds)
        self.waits[rank, group] = Wait(seconds, seconds, request, () if request else (peer,))

    def group_of(self, rank: int) -> str:
        return next(name for name, members in self.groups.items() if name != "world" and rank in members)

    def train(self, iterations: int = 3) -> None:
        """In each iteration, a rank calls its sub-group and then the world."""
        for rank in self.calls:
            for _ in range(iterations):
                self.call(rank, self.group_of(rank))
                self.call(rank, "world")

    def _process(self, rank: int) -> Process:
        members = tuple(
            Member(
                name,
                ranks.index(rank),
                len(ranks),
                name,
                tuple(call for group, call in self.calls[rank] if group == name),
                waits=tuple(filter(None, [self.waits.get((rank, name))])),
                failure=self.failure,
                profiled=self.profiled,
            )
            for name, ranks in self.groups.items()
            if rank in ranks
        )
        return Process(1000 + rank, members, **self.extra[rank])

    def evidence(self, without: int = -1, **more: Any) -> Evidence:
        hosts = (
            Host(f"h{host}", f"h{host}", tuple(self._process(rank) for rank in self.calls if rank // 4 == host))
            for host in range((len(self.calls) + 3) // 4)
            if host != without
        )
        return msgspec.json.decode(msgspec.json.encode(Evidence(tuple(hosts), **more)), type=Evidence)

    def found(self, **more: Any) -> list[dict[str, Any]]:
        findings: list[dict[str, Any]] = json.loads(json.dumps(judge(self.evidence(**more)).to_data()))["findings"]
        return findings

    def causes(self, **more: Any) -> list[tuple[str, list[int]]]:
        return [(each["kind"], [rank["rank"] for rank in each["ranks"]]) for each in self.found(**more)]


def pairs() -> Scene:
    scene = Scene(8, **{f"dp{number}": [number, number + 4] for number in range(4)})
    scene.train()
    return scene


def finish_iteration(scene: Scene, *, but: Iterable[int]) -> None:
    for rank in scene.calls.keys() - set(but):
        scene.call(rank, scene.group_of(rank))
        scene.block(rank, "world")


def test_a_healthy_job_has_no_findings() -> None:
    scene = pairs()
    verdict = judge(scene.evidence())
    assert (verdict.findings, verdict.notes, verdict.to_data()["healthy"]) == ([], [], True)
    assert list(verdict.lines()) == ["Nothing holds the job up (hosts: 2, processes: 8, communicators: 5)."]


def test_a_wait_is_followed_through_a_sub_group() -> None:
    scene = pairs()
    finish_iteration(scene, but=(1, 5))
    scene.block(1, "dp1")
    assert list(judge(scene.evidence()).lines()) == [
        "Rank 5 (host h1, pid 1005) has not entered request 4 (AllReduce of 10 float32) of communicator 'dp1' "
        "(dp1, 2 ranks)",
        "  The last call of rank 5 began 5.0 s ago: request 3, AllReduce of 10 float32 on communicator 'world' "
        "(world, 8 ranks).",
        "  Waiting there for 5.0 s: rank 0 of that communicator.",
        "  Held up in other calls: ranks 0, 2-4, 6-7.",
    ]
    (found,) = scene.found()
    assert (found["request"], found["held_up"], found["ranks"][0]["rank_in_communicator"]) == (4, 7, 1)


def test_a_short_wait_is_undecided() -> None:
    scene = pairs()
    scene.block(1, "dp1", seconds=1.5)
    verdict = judge(scene.evidence())
    assert (verdict.findings, verdict.undecided) == ([], True)
    assert judge(scene.evidence(), asked=1.0).undecided
    assert not judge(scene.evidence(), asked=1.5).undecided, "it began after the first look"


@pytest.mark.parametrize("state", [{"stopped": True}, {"silent": 4.0}])
def test_a_rank_that_stops_inside_a_request_is_the_only_cause(state: dict[str, Any]) -> None:
    """Some ranks have finished that request, and wait in the next for those that have not."""
    scene = Scene(8)
    for rank in range(8):
        scene.block(rank, "world")
    for rank in (0, 1):
        scene.block(rank, "world")
    scene.extra[6] = state
    (found,) = scene.found()
    assert (found["kind"], found["ranks"][0]["rank"], found["request"], found["held_up"]) == ("stopped", 6, 1, 7)


def test_a_skipped_call_is_told_from_the_rank_that_waits_for_it() -> None:
    """Each communicator lacks one rank, so only the order of the earlier calls tells the two apart."""
    scene = pairs()
    finish_iteration(scene, but=(1, 5))
    scene.block(1, "dp1")
    scene.block(5, "world")
    assert scene.causes() == [("skipped", [5])]
    assert scene.found()[0]["communicator"]["name"] == "dp1"


def test_a_skipped_call_of_the_world_is_named() -> None:
    scene = pairs()
    finish_iteration(scene, but=(1,))
    scene.call(1, "dp1")
    scene.block(1, "dp1")
    assert scene.causes() == [("skipped", [1])]
    assert scene.found()[0]["communicator"]["name"] == "world"


def test_without_a_history_the_minority_has_skipped() -> None:
    scene = Scene(8, low=range(4), high=range(4, 8))
    finish_iteration(scene, but=range(4))
    for rank in (0, 1, 3):
        scene.block(rank, "low")
    scene.block(2, "world")
    assert scene.causes() == [("skipped", [2])]


def test_receives_are_followed_along_a_pipeline() -> None:
    scene = Scene(4)
    for rank in (1, 2, 3):
        scene.block(rank, "world", "recv", rank - 1)
    assert scene.causes() == [("not_entered", [0])]


@pytest.mark.parametrize(("kind", "expected"), [("recv", [("deadlock", [0, 1])]), ("send", [("stalled", [])] * 2)])
def test_two_ranks_that_wait_for_each_other(kind: str, expected: object) -> None:
    scene = Scene(2)
    scene.block(0, "world", "recv", 1)
    scene.block(1, "world", kind, 0)
    assert scene.causes() == expected


def test_a_posted_receive_of_a_busy_rank_is_no_finding() -> None:
    scene = pairs()
    scene.block(0, "world", "recv", 1, seconds=100)
    scene.call(0, "dp0", age=0.0)
    assert scene.causes() == []


@pytest.mark.parametrize(("stalled", "expected"), [(0.1, []), (5.0, [("stalled", [])])])
def test_a_long_request_is_a_finding_only_if_no_data_moves(stalled: float, expected: object) -> None:
    scene = Scene(4)
    for rank in range(4):
        scene.waits[rank, "world"] = Wait(9.0, stalled, scene.call(rank, "world"), ((rank + 1) % 4,))
    assert scene.causes() == expected


def test_a_rank_that_misses_a_split_is_named() -> None:
    scene = Scene(4)
    scene.waits = {(rank, "world"): Wait(5.0, 5.0, derives=True) for rank in (0, 1, 3)}
    assert scene.causes() == [("not_entered", [2])]


def test_a_silent_host_is_named_with_its_ranks() -> None:
    scene = Scene(8)
    for rank in range(4):
        scene.block(rank, "world")
    unreported, silent = scene.found(without=1, unanswered=("h1",))
    assert (unreported["unreported"], silent["kind"], silent["hosts"]) == ([4, 5, 6, 7], "no_answer", ["h1"])


def test_a_failed_communicator_names_the_rank_with_another_call() -> None:
    scene = Scene(4)
    scene.failure = "mismatched calls"
    assert scene.causes() == [("failed", [])]
    for rank in range(4):
        scene.call(rank, "world", "Broadcast" if rank == 2 else "AllReduce")
    assert scene.causes() == [("mismatch", [2])]


@pytest.mark.parametrize("late", [[5], [4, 5, 6, 7]])
def test_late_ranks_are_those_that_the_leader_has_found(late: list[int]) -> None:
    leader, other = pairs().evidence().hosts
    found = tuple(Late(rank, "h1", name, rank, 12.0, 0.1, 0.6) for rank in late for name in ("world", "closed"))
    (finding,) = judge(Evidence((msgspec.structs.replace(leader, late=found), other))).to_data()["findings"]
    assert (finding["kind"], [each["rank"] for each in finding["ranks"]]) == ("late", late)
    assert (finding["seconds"], finding["share_waited"], finding["share_waited_by_others"]) == (12, 0.1, 0.6)


def test_a_slow_nic_is_a_finding() -> None:
    scene = pairs()
    verdict = judge(scene.evidence(slow_nics=(SlowNic("h1", "eth2", "10.2.0.2", 0.125),)))
    assert [each.summary for each in verdict.findings] == ["NIC eth2 (10.2.0.2) of host h1 runs at 12% of its speed"]


def test_a_link_is_a_finding_once_its_probes_are_done_and_a_trunk_is_a_note() -> None:
    ends = Place("a", "h1", "eth0", "10.0.0.1"), Place("b", "h2", "eth1", "10.0.0.2")
    cable = Cause("unsure", 0.0, ends)
    (finding,) = judge(Evidence((), causes=(cable,))).findings
    assert finding.kind == "slow_link" and [each["address"] for each in finding.facts["nics"]] == [
        "10.0.0.1",
        "10.0.0.2",
    ]
    assert finding.summary.startswith("one of these two NICs, eth0") and finding.summary.endswith("carries nothing")
    probed = judge(Evidence((), causes=(msgspec.structs.replace(cable, open=True),)))
    assert not probed.findings and probed.undecided
    congested = judge(Evidence((), causes=(Cause("trunk", 0.25, sides=(ends[:1], ends[1:])),)))
    assert not congested.findings and any("is congested or slow" in line for line in congested.lines())


@pytest.mark.parametrize(("kind", "nics"), [("path", 2), ("unsure", 4)])
def test_a_path_between_healthy_nics_and_a_list_of_suspects_are_notes_unless_nothing_gets_through(kind, nics):
    ends = tuple(Place(str(host), f"h{host}", "eth0", f"10.0.0.{host}") for host in range(nics))
    slow, dead = (judge(Evidence((), causes=(Cause(kind, left, ends, avoidable=True),))) for left in (0.1, 0.0))
    assert not slow.findings and any("carries 10%" in note for note in slow.notes)
    assert [each.kind for each in dead.findings] == ["slow_link"]


def test_what_was_not_examined_is_said() -> None:
    lines = list(judge(Evidence((), unwatched="THESEUS_HEALING is off")).lines())
    assert lines[-1] == "Note: the NICs were not examined: THESEUS_HEALING is off."


@pytest.mark.parametrize("seed", range(3))
def test_every_hang_gets_a_finding(seed: int) -> None:
    draw = random.Random(seed)
    for _ in range(100):
        scene = pairs()
        for rank in draw.sample(range(8), draw.randint(1, 8)):
            group = draw.choice(["world", scene.group_of(rank)])
            peer = draw.choice([-1, *(n for n, each in enumerate(scene.groups[group]) if each != rank)])
            scene.block(rank, group, draw.choice(["AllReduce", "AllReduce", "recv"]), peer)
        assert scene.causes()


def test_ranks_of_the_real_nccl_wait_without_showing_it() -> None:
    """Rank 0 has not entered its group's call, for which ranks 1 to 3 wait, and so the others wait for all four."""
    scene = Scene(low=range(4), high=range(4, 8))
    scene.train()
    for rank in range(1, 8):
        scene.call(rank, "low" if rank < 4 else "world")
    assert scene.causes() == []
    scene.profiled = True
    assert scene.causes() == [("not_entered", [0])]


def test_a_rank_of_the_real_nccl_that_queues_fewer_calls_is_not_at_fault() -> None:
    scene = Scene()
    scene.profiled = True
    for rank in range(8):
        scene.call(rank, "world")
    scene.waits[3, "world"] = Wait(5.0, 0.0, 1)
    scene.call(1, "world")
    assert scene.causes() == []


def test_a_rank_of_the_real_nccl_whose_transfers_hide_its_last_collective_is_not_blamed() -> None:
    members = (
        Member("world", 0, 2, "", (Call("AllReduce", 7, 10, order=9, age=5.0),), profiled=True),
        Member("world", 1, 2, "", (Call("send", 0, 10, peer=0, order=50, age=4.0),), calls_from=50, profiled=True),
    )
    host = Host("h0", "h0", tuple(Process(1000 + each.rank, (each,)) for each in members))
    assert judge(Evidence((host,))).findings == []
