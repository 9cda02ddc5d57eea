"""Jobs of several communicators, with real agents: one log for all, its compaction, and `theseus diagnose`."""

from __future__ import annotations

import contextlib
import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest
from process.agents import attribute, eventually, update
from process.group_jobs import GroupJob

from theseus_py.cli import main


def schedule(name: str, algorithm: str, usable: str = "") -> dict[str, Any]:
    return {"kind": "schedule", "name": name, "algorithm": algorithm, "usable": usable}


def has_one_log(job: GroupJob, hosts: int) -> bool:
    statuses = job.statuses()
    logs = {(each["job"], each["log_id"], len(each["members"])) for each in statuses}
    return len(statuses) == hosts and len(logs) == 1 and statuses[0]["log_id"] and len(statuses[0]["members"]) == hosts


@pytest.mark.slow
def test_groups_without_a_world_come_to_one_log(tmp_path: Path) -> None:
    """Two groups on different hosts have names and logs of their own, until a third group connects them."""
    groups = {"left": [0, 1], "right": [2, 3]}
    with contextlib.closing(GroupJob(tmp_path, [0, 1, 2, 2], named=False)) as job:
        for name, ranks in groups.items():
            job.communicator(name, ranks)
        with job.agent_of(0) as left, job.agent_of(3) as right:
            left.append(attribute("mode"))
            left.append(update("mode", 1))
            left.append(schedule("one", "ring", "mode == 1"))
            right.append(schedule("other", "direct") | {"score": "-1"})
        eventually(lambda: job.chosen("left", [0, 1]) == {"one"}, "the left group's schedule")
        eventually(lambda: job.chosen("right", [2, 3]) == {"other"}, "the right group's schedule")
        groups["bridge"] = [2, 1]
        job.communicator("bridge", groups["bridge"])
        eventually(lambda: has_one_log(job, 3), "one log")
        for mode, expected in enumerate(["other", "one"]):
            with job.agent_of(3) as agent:
                eventually(
                    lambda mode=mode: agent.append(update("mode", mode)) is None, "the attribute is carried over"
                )
            for name, ranks in groups.items():
                eventually(lambda n=name, r=ranks, e=expected: job.chosen(n, r) == {e}, f"{name} runs {expected}")
        assert [each["warnings"] for each in job.statuses()] == [[]] * 3


@pytest.mark.slow
def test_ranks_follow_the_log_through_compactions(tmp_path: Path) -> None:
    """Each compaction gives the schedules new ids, so an id comes to mean another plan."""
    with contextlib.closing(GroupJob(tmp_path, [0, 1], QUICK_AGENT_ENTRIES="8")) as job:
        job.communicator("world", [0, 1])
        job.communicator("idle", [1, 0])
        with job.agent_of(0) as agent:
            agent.append(schedule("s0", "ring"))
            for number in range(1, 14):
                agent.append(schedule(f"s{number}", ["ring", "direct", "tree"][number % 3]))
                agent.append({"kind": "removal", "name": f"s{number - 1}"})
                eventually(lambda number=number: job.chosen("world", [0, 1]) == {f"s{number}"}, "the new schedule")
            status = agent.status()
        assert len(status["schedules"]) < 8 < 27 < status["position"]
        job.communicator("late", [0, 1])
        for name in ("idle", "late"):
            eventually(lambda name=name: job.chosen(name, [0, 1]) == {"s13"}, f"{name} has the context")
        assert [each["healing_lost"] for each in job.statuses()] == ["", ""]


@pytest.mark.slow
def test_named_jobs_that_share_a_group_keep_their_agents_even_on_one_host(tmp_path):
    def members():
        return sorted((each["job"], len(each["members"])) for each in job.statuses() if each["has_quorum"])

    with contextlib.closing(GroupJob(tmp_path, [0, 1, 1], THESEUS_RECORD_DIR=str(tmp_path))) as job:
        job.run([2], "import os; os.environ['THESEUS_JOB_ID'] = 'server'; own = theseus_py.init_all(2)")
        job.communicator("world", [0, 1])
        job.communicator("weights", [2, 0, 1])
        job.chosen("weights", [0, 1, 2])
        eventually(
            lambda: any('"job":"server"' in each.read_text() for each in tmp_path.glob(f"{job.tag}*.jsonl")),
            "the record names the partner",
        )
        eventually(lambda: members() == [(job.tag, 2), (job.tag, 2), ("server", 1)], "each job has its own agents")


def diagnose(job: GroupJob, capsys: pytest.CaptureFixture[str]) -> list[dict[str, Any]]:
    with pytest.raises(SystemExit) as ended:
        main(["diagnose", "--json", "--job", job.tag])
    findings: list[dict[str, Any]] = json.loads(capsys.readouterr().out)["findings"]
    assert ended.value.code == (3 if findings else 0)
    return findings


@pytest.mark.slow
def test_diagnose_follows_waits_to_their_cause(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Rank 0 waits in the world for rank 1, which waits for a message from rank 2."""

    def causes() -> list[tuple[str, list[int]]]:
        return [(each["kind"], [rank["pid"] for rank in each["ranks"]]) for each in diagnose(job, capsys)]

    with contextlib.closing(GroupJob(tmp_path, [0, 0, 1])) as job:
        job.communicator("world", [0, 1, 2])
        job.communicator("pair", [1, 2])
        job.chosen("world", [0, 1, 2])
        job.begin([0], "world.all_reduce(np.ones(8))")
        job.begin([1], "pair.recv(np.ones(8), 1); world.all_reduce(np.ones(8))")
        eventually(lambda: has_one_log(job, 2), "one log")
        culprit = job.ranks[2].pid
        eventually(lambda: causes() == [("not_entered", [culprit])], "rank 2 is named")
        assert diagnose(job, capsys)[0]["ranks"][0]["last_call"]["request"] == 200
        os.kill(culprit, signal.SIGSTOP)
        eventually(lambda: causes() == [("stopped", [culprit])], "rank 2 is stopped")
        os.kill(culprit, signal.SIGCONT)
        job.begin([2], "pair.send(np.ones(8), 0); world.all_reduce(np.ones(8))")
        job.finish([0, 1, 2])
        eventually(lambda: causes() == [], "nothing is wrong")
