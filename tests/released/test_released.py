"""The files that a release stored still open.

Each folder here is a released commit, with files that its own build wrote or read.
The tuning file is opened in tests/process/test_tuner.py, and the record in tests/unit/python/test_record_file.py.
"""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import resccl
import theseus_py
from leveller.agent.config import read_config
from leveller.core.model import FiveTuple
from leveller.probe.topology import TopologyFile
from resccl import fabric

HERE = Path(__file__).parent
FIRST, SECOND, THIRD = HERE / "66eb53f", HERE / "b0018f6", HERE / "f63a826"


@pytest.mark.parametrize("name", ["allreduce.plan", "allreduce.json"])
def test_a_stored_plan_opens_whole_and_runs(name):
    plan = resccl.Plan.load(FIRST / name)
    plan.verify()
    assert plan.to_bytes() == (FIRST / "allreduce.plan").read_bytes()
    assert json.loads(plan.to_json()) == json.loads((FIRST / "allreduce.json").read_text())
    unique_id = theseus_py.create_unique_id()

    def rank(number):
        with theseus_py.Communicator.init(unique_id, 4, number) as communicator:
            data = np.arange(8, dtype=np.int32) * (number + 1)
            communicator.all_reduce(data, plan=communicator.load_plan(plan))
            return data.tolist()

    with ThreadPoolExecutor(4) as ranks:
        assert list(ranks.map(rank, range(4))) == [list(range(0, 80, 10))] * 4


def test_a_stored_file_of_jobs_keeps_every_field():
    jobs = read_config(FIRST / "jobs.toml").jobs
    first, second = jobs["vision"], jobs["speech"]
    assert (first.command, first.log, first.format) == (r"vision\.py", "vision.log", r"pattern:step (?P<step>\d+)")
    assert (first.weight, first.gpus, first.compute, first.communicate, first.ideal) == (1.5, 4, 0.5, 0.25, 0.75)
    assert (second.cgroup, second.pid, second.port, second.weight) == ("/jobs/speech", 4242, 29501, 1.0)


def test_a_stored_file_of_paths_gives_the_same_links():
    paths = TopologyFile(FIRST / "paths.toml")

    def links(destination):
        return paths.path_of(FiveTuple("tcp", "10.1.0.5", 1, destination, 2))

    assert (links("10.2.7.1"), links("10.2.8.1")) == (("a>spine1", "spine1>b"), ("a>spine0", "spine0>b"))


def test_a_cluster_file_of_version_1_gives_the_same_routes():
    cluster = fabric.load(SECOND / "cluster-1.toml")
    assert [cluster.route(0, peer, rail=2).speed for peer in range(1, 6)] == [4e9, 4e9, 10e9, 4e9, 4e9]


def test_a_cluster_file_of_version_2_keeps_its_domains_and_rails():
    cluster = fabric.load(THIRD / "cluster-2.toml")
    assert cluster.domains == ((0, 1, 2), (3, 4, 5))
    assert [cluster.leaf_of(5, nic) for nic in range(2)] == [0, 1]
    assert [cluster.route(0, peer).speed for peer in (1, 4, 6)] == [900e9, 900e9, 25e9]


def test_a_stored_scenario_gives_the_same_rates():
    command = [sys.executable, "-m", "leveller", "simulate", FIRST / "scenario.toml", "--duration", "60", "--json"]
    now = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    then = json.loads((FIRST / "scenario.json").read_text())
    assert now["bound"] == pytest.approx(then["bound"])
    assert {policy: now["rates"][policy] for policy in then["rates"]} == {
        policy: pytest.approx(rates) for policy, rates in then["rates"].items()
    }
