"""A GPU job whose Python is too old for Theseus runs and heals under a `theseus run` from another environment."""

import shutil
from pathlib import Path

import pytest

from benchmarks.rigs.cluster import UNDER_THESEUS, Cluster
from theseus_py.testbed import missing

pytestmark = pytest.mark.skipif(bool(missing()), reason="there is no testbed: install pyroute2 and run as root")


def test_the_job_outlives_a_nic_and_the_hook_does_nothing(newest):
    """NCCL alone would wait for the NIC for ever."""
    if not shutil.which("python3.11"):
        pytest.skip("python3.11 is missing: install python3.11")
    program = ["python3.11", "-W", "error", str(Path(__file__).with_name("older_python_rank.py"))]
    with Cluster(newest, hosts=2, ranks_per_host=2, rate="50Mbit") as cluster:

        def await_sums():
            before = len(cluster.lines)
            cluster.until(lambda: cluster.lines[before:].count((0, "summed")) >= 5)

        cluster.start("", [*UNDER_THESEUS, *program], own_nics=False)
        await_sums()
        assert cluster.until(lambda: cluster.theseus("status"))["job"] == cluster.name
        cluster.set_link(1, 1, up=False)
        await_sums()
        assert "the net plugin carries" in cluster.said(len(cluster.lines))
        assert "Traceback" not in cluster.said(len(cluster.lines))
