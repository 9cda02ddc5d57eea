"""`theseus anytime` on a real job with agents, whose default sends twice the bytes that it must."""

from __future__ import annotations

import json
import queue
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest
from process.processes import WAIT_LIMIT, Ranks
from process.test_context_agents import Job, job  # noqa: F401
from process.test_tuner import COUNT, slow_hosts
from typer.testing import CliRunner

import resccl
from flowsim._support.supervisor import python_command
from theseus_py import anytime
from theseus_py.cli import app

TOPOLOGY = resccl.Topology.uniform(4, 1)


def start(job: Job) -> Ranks:  # noqa: F811
    environment = {**job.environment, "THESEUS_ALGO": "allreduce:one_shot", "THESEUS_TRACE": ""}
    environment["THESEUS_AGENT"] = environment["THESEUS_AGENT"].replace("theseus_py.agent", "process.quick_agent 0.2")
    return Ranks("tuner_bodies.serve", 4, slow_hosts, environment)


def plan_of(algorithm: str, topology: resccl.Topology = TOPOLOGY) -> resccl.Plan:
    return resccl.compile(resccl.built_in(algorithm, "AllReduce", topology), topology)


def test_an_outside_solver_is_followed_until_the_job_ends(job: Job, tmp_path: Path) -> None:  # noqa: F811
    folder = tmp_path / "solver"
    folder.mkdir()
    events: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()

    def until(kind: str, part_of_name: str) -> dict[str, Any]:
        while (event := events.get(timeout=WAIT_LIMIT))["kind"] != kind or part_of_name not in event["name"]:
            assert event["kind"] in ("published", "running"), event
        return event

    arguments = ("anytime", f"--folder={folder}", f"--job={job.name}", "--wait=60", "--json")
    with subprocess.Popen(python_command("theseus_py.cli", *arguments), stdout=subprocess.PIPE) as command:
        threading.Thread(target=lambda: [events.put(json.loads(line)) for line in command.stdout], daemon=True).start()
        try:
            with start(job) as ranks:
                ranks.tell(do="run_until_told", count=COUNT)
                (folder / "cut short.xml").write_text('<algo name="x"')
                assert "line 1" in until("skipped", "cut short.xml")["reason"]
                plan_of("ring", resccl.Topology.uniform(2, 1)).save(folder / "other job.plan")
                assert "for 2 ranks" in until("skipped", "other job")["reason"]

                plan_of("doubling").save(folder / "first.plan")
                until("running", "tune:first")
                plan_of("ring").save(folder / "second.json")
                until("replaced", "tune:first")
                plan_of("one_shot").save(folder / "third.plan")
                assert until("withdrawn", "tune:third")["measured"] > 0

                shown = CliRunner().invoke(app, ["explain", "AllReduce", "--job", job.name])
                assert "tune:second" in shown.output and "the default" in shown.output, shown.output
                with job.connect() as agent:
                    (left,) = [each["name"] for each in agent.status()["schedules"] if not each["removed"]]
                ranks.tell(do="end")
                assert {each["chosen"] for each in ranks.wait_for("done")} == {left} and "second" in left
            until("ended", "")
            assert command.wait(WAIT_LIMIT) == 0
        finally:
            command.kill()


def test_a_rank_attaches_our_synthesiser(job: Job, tmp_path: Path) -> None:  # noqa: F811
    cluster = tmp_path / "cluster.toml"
    cluster.write_text('version = 1\n[[hosts]]\ncount = 4\nranks = 1\nnics = 1\nnic_speed = "200mbit"\n')
    with start(job) as ranks:
        ranks.tell(do="run_until_told", count=COUNT, attach={"topology": str(cluster), "collective": "AllReduce"})
        done = ranks.wait_for("done")
    assert done[0]["status"] == 0, ranks[0].errors
    assert len({each["chosen"] for each in done}) == 1 and done[0]["chosen"].startswith("tune:")


def test_wrong_paths_are_named_at_once(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="absent"):
        anytime.attach(tmp_path / "absent.toml")
    for option in ("--folder", "--topology"):
        command = python_command("theseus_py.cli", "anytime", option, str(tmp_path / "absent"))
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        assert ended.returncode != 0 and "absent" in ended.stderr and "Traceback" not in ended.stderr
