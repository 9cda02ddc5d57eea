"""Theseus runs in a job, however its program comes by NCCL."""

import contextlib
import subprocess

import pytest

from benchmarks.rigs.binding import HEADERS
from benchmarks.rigs.cluster import STOCK, THESEUS, Cluster
from benchmarks.rigs.machine import LIBRARIES, ROOT
from real_nccl.test_plugin import share
from theseus_py.report.reader import newest_record, read
from theseus_py.report.summary import Summary
from theseus_py.testbed import missing

pytestmark = pytest.mark.skipif(bool(missing()), reason="there is no testbed: install pyroute2 and run as root")

RUN = [*THESEUS, "run", "--"]
# With this, NCCL chooses its faulty algorithm on as few as two hosts.
SIMPLE = {"NCCL_PROTO": "Simple"}


def rank_that(way, release, folder):
    flags = {
        "links NCCL": [release.library, f"-Wl,-rpath,{release.library.parent}"],
        "opens it by name": ['-DOPENS="libnccl.so.2"'],
        "opens it by path": [f'-DOPENS="{release.library}"'],
    }[way]
    source = ROOT / "tests" / "real_nccl" / "stepping_rank.c"
    subprocess.run(
        ["cc", f"-I{HEADERS}", source, LIBRARIES / "libcuda.so.1", *flags, "-o", folder / "rank"], check=True
    )
    return str(folder / "rank")


def assert_heals(job):
    """The second NIC of the second host slows down to an eighth, where NCCL alone would still give it half."""
    job.until(lambda: job.lines.count((0, "summed")) >= 10)
    job.bed.cap(1, 1, 0.125)
    assert any(share(job, calls=4) < 0.25 for _ in range(30)), job.said()
    (job.folder / "stop").touch()
    job.job.wait(120)
    assert "wrong average" not in job.said(len(job.lines))


@pytest.mark.realtime
@pytest.mark.parametrize("way", ["links NCCL", "opens it by name", "opens it by path"])
def test_a_job_heals_and_has_its_steps_and_right_averages(newest, tmp_path, way):
    settings = SIMPLE | {"THESEUS_RECORD_DIR": str(tmp_path / "records")}
    if way != "opens it by name":
        settings["LD_LIBRARY_PATH"] = str(LIBRARIES)
    with Cluster(newest, hosts=2, ranks_per_host=2, rate="50mbit") as job:
        job.start("", [*RUN, rank_that(way, newest, tmp_path)], settings, own_nics=False)

        def steps():
            with contextlib.suppress(ValueError):  # no record yet
                return Summary(read(newest_record(tmp_path / "records", ""))).steps

        job.until(lambda: (steps() or 0) >= 10)
        assert_heals(job)


def test_the_same_program_gets_wrong_averages_on_nccl_alone(newest, tmp_path):
    with Cluster(newest, hosts=2, ranks_per_host=2, rate=None) as job:
        job.start("", [*STOCK, rank_that("links NCCL", newest, tmp_path)], SIMPLE, own_nics=False)
        job.until(lambda: (0, "wrong average") in job.lines)
