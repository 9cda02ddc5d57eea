"""`theseus anytime` on a real job with agents, whose usual schedule is very slow."""

from __future__ import annotations

import contextlib
import json
import queue
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from process.processes import WAIT_LIMIT, Ranks
from process.test_context_agents import Job, job  # noqa: F401
from process.test_tuner import COUNT, back_and_forth, paced_hosts
from typer.testing import CliRunner

import resccl
from theseus_common.supervisor import python_command
from theseus_py import anytime
from theseus_py.agent.client import plan_record
from theseus_py.cli import app


@contextlib.contextmanager
def slow_job(job: Job, **arguments: Any) -> Iterator[Ranks]:  # noqa: F811
    environment = {**job.environment, "THESEUS_TRACE": ""}
    environment["THESEUS_AGENT"] = environment["THESEUS_AGENT"].replace("theseus_py.agent", "process.quick_agent 0.2")
    with Ranks("tuner_bodies.serve", 2, paced_hosts, environment) as ranks:
        record, body = plan_record(back_and_forth(32))
        with job.connect() as agent:
            agent.append({**record, "name": "usual"}, body)
        ranks.tell(do="run_until_told", count=COUNT, after="usual", **arguments)
        ranks.wait_for("begun")
        yield ranks


@pytest.mark.slow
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
            with slow_job(job) as ranks:
                (folder / "cut short.xml").write_text('<algo name="x"')
                assert "line 1" in until("skipped", "cut short.xml")["reason"]
                resccl.compile(resccl.built_in("ring", "AllReduce", "3x1"), "3x1").save(folder / "other job.plan")
                assert "for 3 ranks" in until("skipped", "other job")["reason"]

                back_and_forth(8).save(folder / "first.plan")
                until("running", "tune/first")
                back_and_forth(2).save(folder / "second.json")
                until("replaced", "tune/first")
                back_and_forth(24).save(folder / "third.plan")
                assert until("withdrawn", "tune/third")["measured"] > 0

                shown = CliRunner().invoke(app, ["explain", "AllReduce", "--job", job.name])
                assert "tune/second" in shown.output and "the default" in shown.output, shown.output
                with job.connect() as agent:
                    usual, left = [each["name"] for each in agent.status()["schedules"] if not each["removed"]]
                ranks.tell(do="end")
                assert {each["chosen"] for each in ranks.wait_for("done")} == {left}
                assert usual == "usual" and left.startswith("tune/second")
            until("ended", "")
            assert command.wait(WAIT_LIMIT) == 0
        finally:
            command.kill()


@pytest.mark.slow
def test_a_rank_attaches_our_synthesiser(job: Job, tmp_path: Path) -> None:  # noqa: F811
    cluster = tmp_path / "cluster.toml"
    cluster.write_text('version = 1\n[[hosts]]\ncount = 2\nranks = 1\nnics = 1\nnic_speed = "1gbit"\n')
    with slow_job(job, attach={"topology": str(cluster), "collective": "AllReduce"}) as ranks:
        done = ranks.wait_for("done")
    assert done[0]["status"] == 0, ranks[0].errors
    assert len({each["chosen"] for each in done}) == 1 and done[0]["chosen"].startswith("tune/")


@pytest.mark.slow
def test_wrong_paths_are_named_at_once(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="absent"):
        anytime.attach(tmp_path / "absent.toml")
    for option in ("--folder", "--topology"):
        command = python_command("theseus_py.cli", "anytime", option, str(tmp_path / "absent"))
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        assert ended.returncode != 0 and "absent" in ended.stderr and "Traceback" not in ended.stderr
