"""The two promises: programs written against a release keep working, and the files that it stored still open.

Each folder here is a released commit: its interface (interface.py), and files that its own build wrote or read.
The tuning file is opened in tests/process/test_tuner.py, and the record in tests/unit/python/test_record_file.py.
"""

import json
import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import resccl
import theseus_py
from benchmarks.harness.launcher import benchmarks
from leveller.agent.config import read_config
from leveller.core.model import FiveTuple
from leveller.probe.topology import TopologyFile
from resccl import fabric

HERE = Path(__file__).parent
RELEASES = FIRST, SECOND, THIRD = HERE / "66eb53f", HERE / "b0018f6", HERE / "f63a826"


def accepts(now, then):
    """Whether every call that fitted the parameters `then` fits the parameters `now`."""
    names = [each.strip("*=") for each in now]
    positional = [each.strip("=") for each in then if each[0] != "*"]
    required = {each.strip("*") for each in then if each[-1] != "="}
    return (
        [each.strip("=") for each in now[: len(positional)]] == positional
        and all(each.strip("*=") in names for each in then)
        and all(each[-1] == "=" or each.strip("*") in required for each in now)
    )


@pytest.mark.parametrize(
    ("now", "expected"),
    [("a b= *c= *d=", True), ("a= b= c=", True), ("b= a *c=", False), ("a b *c=", False), ("a b=", False)],
)
def test_the_comparison_of_parameters(now, expected):
    assert accepts(now.split(), ["a", "b=", "*c="]) == expected


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_every_name_flag_symbol_and_setting_is_still_there(release):
    pytest.importorskip("torch", reason="torch is missing: pip install torch")
    offered = runpy.run_path(str(HERE / "interface.py"))["offered"]()
    promises = [line.split() for line in (release / "interface.txt").read_text().splitlines()]
    assert len(promises) > 900
    broken = [name for name, *parameters in promises if name not in offered or not accepts(offered[name], parameters)]
    assert broken == []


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


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_every_benchmark_script_is_still_there(release):
    scripts = (release / "benchmarks.txt").read_text().split()
    assert scripts and set(scripts) <= set(benchmarks())
    assert [name for name in scripts if not (HERE.parents[1] / "benchmarks" / f"{name}.py").exists()] == []


def test_a_stored_scenario_gives_the_same_rates():
    command = [sys.executable, "-m", "leveller", "simulate", FIRST / "scenario.toml", "--duration", "60", "--json"]
    now = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    then = json.loads((FIRST / "scenario.json").read_text())
    assert now["bound"] == pytest.approx(then["bound"])
    assert {policy: now["rates"][policy] for policy in then["rates"]} == {
        policy: pytest.approx(rates) for policy, rates in then["rates"].items()
    }
