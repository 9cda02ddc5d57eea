"""A job on host memory says why it waits or has died: in its output, errors, status and one shared record."""

import os
import secrets
import signal
import subprocess
import sys

import pytest
from process.agents import eventually, kill_agents, statuses_of

from theseus_py.agent.metrics import families_of
from theseus_py.report.reader import newest_record, read
from theseus_py.report.summary import Summary
from theseus_py.spawn import free_port

RANK = """
import os, sys, time, numpy, theseus_py
with theseus_py.Communicator.from_env() as world:
    now, size = numpy.zeros(1, "float32"), 1024
    while not now[0]:
        time.sleep(0.05)
        if world.rank == 1:
            theseus_py.step()
            print("step", flush=True)
        now[0] = os.path.exists("now")
        world.all_reduce(now)
    if world.rank == int(os.environ["WORLD_SIZE"]) - 1:
        exec(sys.argv[1])
    world.all_reduce(numpy.zeros(size, "float32"))
"""


class Job:
    def __init__(self, folder):
        self.folder, self.name, self.ranks = folder, f"job-{secrets.token_hex(4)}", []

    def start(self, last_rank_does, hosts=3, **settings):
        common = os.environ | settings | {
            "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(hosts),
            "THESEUS_AGENT": "on", "THESEUS_JOB_ID": self.name, "THESEUS_STATE_DIR": str(self.folder / "state"),
            "THESEUS_RECORD_DIR": str(self.folder), "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
        }  # fmt: skip
        with (self.folder / "output").open("ab") as output:
            for rank in range(hosts):
                own = common | {"RANK": str(rank), "THESEUS_HOST": self.host(rank)}
                command = [sys.executable, "-c", RANK, last_rank_does]
                self.ranks.append(subprocess.Popen(command, env=own, cwd=self.folder, stdout=output, stderr=output))

        def shares_a_record():
            files = [each["record"] for each in statuses_of(self.name) if each["record"]]
            return len(files) == hosts and len(set(files)) == 1

        eventually(shares_a_record, "all agents name one record")

    def host(self, rank):
        return f"{self.name}-{rank}"

    def go(self):
        (self.folder / "now").touch()

    def output(self):
        return (self.folder / "output").read_text()

    def report(self):
        def ended():
            record = read(newest_record(self.folder))
            return record.ended and Summary(record)

        return eventually(ended, "the record ends")


@pytest.fixture
def job(tmp_path):
    made = Job(tmp_path)
    yield made
    for process in made.ranks:
        process.kill()
        process.wait()
    kill_agents(made.name)


pytestmark = pytest.mark.realtime  # agents have seconds for a verdict
rest = pytest.mark.exhaustive


def test_a_healthy_job_leaves_one_record_with_its_exact_steps(job):
    job.start("pass")
    job.go()
    report = job.report()
    assert (report.outcome, report.steps) == ("succeeded", job.output().count("step"))
    assert "guess" not in report.step_time()[1] and not report.repairs
    assert len(list(job.folder.glob("*.jsonl"))) == 1


@pytest.mark.parametrize(
    ("does", "kind", "words"),
    [
        ("os.kill(os.getpid(), 9)", "died", "killed"),
        pytest.param("1 / 0", "died", "its last call was request", marks=rest),
        pytest.param("sys.exit(0)", "died", "while other ranks needed it", marks=rest),
        pytest.param("size = 8", "mismatch", "AllReduce of 8 float32, instead of AllReduce of 1024", marks=rest),
    ],
)
def test_the_first_failure_is_the_verdict(job, does, kind, words):
    job.start(does)
    job.go()
    cause = job.report().cause
    assert (cause.kind, cause.host, cause.ranks) == (kind, job.host(2), (2,)) and words in cause.text


def test_a_hang_is_named_everywhere(job):
    job.start("time.sleep(600)", THESEUS_TIMEOUT="10")
    job.go()
    named = f"rank 2 (host {job.host(2)}, pid {job.ranks[2].pid}) has not entered request"

    def with_the_finding():
        found = [s for s in statuses_of(job.name) if any(each["kind"] == "not_entered" for each in s["findings"])]
        return len(found) == 3 and found

    families = (family for status in eventually(with_the_finding, "all agents know") for family in families_of(status))
    series = [s.labels for family in families for s in family.samples if s.labels.get("kind") == "not_entered"]
    assert [each["on_host"] for each in series] == [job.host(2)]
    assert [each.wait(60) for each in job.ranks[:2]] == [1, 1]
    assert f"UTC: {named}" in job.output() and f"(THESEUS_TIMEOUT); diagnosis: {named}" in job.output()
    job.ranks[2].terminate()
    cause = job.report().cause
    assert (cause.kind, cause.ranks) == ("hang", (2,))


@rest
def test_a_checkpoint_is_no_fault(job):
    job.start("time.sleep(9)")
    job.go()
    report = job.report()
    assert (report.outcome, report.repairs) == ("succeeded", [])
    assert any("has not entered" in each for each in report.explanations())


@rest
def test_the_survivor_of_two_hosts_writes_the_whole_record_and_a_verdict(job):
    job.start("pass", hosts=2)
    os.kill(next(each["pid"] for each in statuses_of(job.name) if each["host_name"] == job.host(0)), signal.SIGKILL)
    job.ranks[0].kill()
    report = job.report()
    assert (report.record.writer, len(report.record.hosts), report.outcome) == (job.host(1), 2, "failed")
    assert "rank 0" in report.cause.text and f"host {job.host(0)} did not answer" in report.cause.text
