"""Defects in our kernels and transport that the check has not seen never reach the job's data."""

import subprocess
import zlib
from pathlib import Path

import pytest
from abi.test_auto import SCRIPTED, SLOW, THESEUS, Machine, nccl_takes, publish_ring, until, with_two_nics
from abi.test_auto import checked as checked
from abi.test_auto import machine as machine
from abi.test_auto import passed as passed
from abi.test_auto import pytestmark as marks
from abi.test_opt_in import said
from process.processes import Ranks
from process.test_context import Log

from benchmarks.rigs.machine import KERNELS, ROOT

pytestmark = [*marks, pytest.mark.usefixtures("passed")]  # it compiles the kernels

COUNT = 1 << 18
# One compilation has all defects, and the variable DEFECT switches one on.
IS_ON = '#include <cstdlib>\n#include <cstring>\n#define IS_ON(name) (std::strcmp(std::getenv("DEFECT"), name) == 0)\n'
PLANTED = [
    ("arithmetic.cuh", "    if (request.type == Type::Float32) return",
     'static const bool on = IS_ON("wrong type"); '
     'if (on) return combine_inlined<Type::Bfloat16, kReduction>(held, next);'),
    ("arithmetic.cuh", "    Pack<kWords> factors[1];", 'static const bool on = IS_ON("lost factor"); if (on) return;'),
    ("move_memory.cuh", "    LinePack held[1] = {};", 'if (IS_ON("lost tail")) continue;'),
]  # fmt: skip
# The calls that meet each.
DEFECTS = {
    "wrong type": {},
    "flipped bit": {},
    "lost factor": {"factor": 3},
    "lost tail": {"count": COUNT - 1},
    "stale line": {},
}


@pytest.fixture(scope="session")
def defects(folder, tmp_path_factory):
    """As in `passed`, a check fills the cache of kernels."""
    checker = Machine(folder, tmp_path_factory.mktemp("checker"))
    folder = tmp_path_factory.mktemp("defects")
    (folder / "kernels").mkdir()
    for name, place, defect in PLANTED:
        copy = folder / "kernels" / name
        text = copy.read_text() if copy.exists() else IS_ON + (ROOT / "csrc/kernels" / name).read_text()
        assert text.count(place) == 1
        copy.write_text(text.replace(place, defect + place))
    source = Path(__file__).with_name("bad_transport.c")
    subprocess.run(["cc", "-shared", "-fPIC", source, "-o", folder / "transport.so"], check=True)
    done = checker.run(*THESEUS, "check", "--time-limit", "240", **with_defect(checker, folder, "none"))
    assert done.returncode == 0, done.stderr
    return folder


def with_defect(checked, defects, defect):
    cache = f"{Path(checked.environment['THESEUS_KERNEL_CACHE']).name}-{zlib.crc32(repr(PLANTED).encode()):08x}"
    settings = checked.environment | SCRIPTED | {"DEFECT": defect, "THESEUS_AGENT": "off"}
    settings |= {"FAKE_HEADERS": str(defects), "THESEUS_KERNEL_CACHE": str(KERNELS / cache)}
    settings["LD_PRELOAD"] = str(defects / "transport.so")
    return settings


def calls(ranks, **order):
    ranks.tell(**{"count": COUNT, "times": 5} | order)
    return ranks.wait_for("done")


def right_on_nccl(ranks, **order):
    reports = calls(ranks, **order)
    assert [(each["wrong"], each["error"]) for each in reports] == [(0, 0)] * 2, said(ranks)
    return reports[0]["on_nccl"]


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("defect", DEFECTS)
def test_a_defect_is_banned_under_tune(checked, defects, defect):
    settings = with_defect(checked, defects, defect)
    nccl_takes(checked, SLOW)
    order = DEFECTS[defect]
    with Ranks(
        "nccl_job.checking", 2, with_two_nics, settings | {"THESEUS_DEVICE": "cuda"}, [*THESEUS, "run", "--"]
    ) as ranks:
        assert any(each["wrong"] for each in calls(ranks, **order)), "without a proof, the defect must show"
    with Ranks("nccl_job.checking", 2, with_two_nics, settings, [*THESEUS, "run", "--tune", "--"]) as ranks:
        if order:  # the plan wins on calls that it gets right
            until(lambda: right_on_nccl(ranks, count=COUNT - 1024, times=20) == 0)
            order = {"count": COUNT - 1024} | order
        until(lambda: right_on_nccl(ranks, **order) >= 0 and "is banned" in said(ranks))
        assert "gave a wrong result on test data: rank" in said(ranks)
        assert right_on_nccl(ranks, times=30, **order) == 30 and right_on_nccl(ranks, count=COUNT - 1024) == 5


def test_a_published_schedule_with_a_wrong_result_never_runs(machine):
    publish_ring(log := Log(machine.state), COUNT)
    with machine.start("checking", {"FAKE_KERNELS": "skip", "THESEUS_JOB_LOG": str(log.path)}) as ranks:
        until(lambda: right_on_nccl(ranks) and "the plan 'mine' is banned" in said(ranks))
        assert right_on_nccl(ranks) == 5


@pytest.mark.parametrize(
    "settings", [{"THESEUS_DETERMINISTIC": "1"}, {"THESEUS_NCCL": "/nowhere"}], ids=["deterministic", "no NCCL"]
)
def test_a_wrong_result_is_an_error_where_nothing_else_can_run_the_call(checked, settings):
    with checked.start("checking", {"FAKE_KERNELS": "skip"} | settings) as ranks:
        assert all(each["error"] for each in calls(ranks, times=1))
        assert "gave a wrong result on test data" in said(ranks)


@pytest.mark.slow
def test_the_call_behind_a_failed_proof_leaves_the_buffer_alone(checked, defects):
    settings = with_defect(checked, defects, "wrong type") | {"THESEUS_DETERMINISTIC": "1"}
    with Ranks("nccl_job.checking", 2, with_two_nics, settings, [*THESEUS, "run", "--"]) as ranks:
        assert all(each["error"] and each["untouched"] for each in calls(ranks, times=1))


EVERY_CALL = """
import itertools, numpy as np, theseus_py
from theseus_py import device, group

ranks = theseus_py.init_all(3, [0, 1, 2])

def call(name, inputs, outputs, kind, count=1501, **more):
    sends, receives = (
        [device.from_numpy(np.ones(blocks * count, kind), gpu) for gpu in range(3)] for blocks in (inputs, outputs)
    )
    with group():
        for rank, send, recv in zip(ranks, sends, receives):
            getattr(rank, name)(*[send, recv][name == "broadcast" :], **more)
    for each in receives:
        each.numpy()

kinds = ["int8", "uint8", "int32", "uint64", "float16", "float32", "float64"]
for kind, op in itertools.product(kinds, ["sum", "prod", "max", "min", "avg"]):
    call("all_reduce", 1, 1, kind, op=op)
for name, inputs, outputs in [("reduce_scatter", 3, 1), ("all_gather", 1, 3), ("all_to_all", 3, 3)]:
    call(name, inputs, outputs, "float32")
for name, inputs, outputs in [("reduce", 1, 1), ("broadcast", 1, 1), ("gather", 1, 3), ("scatter", 3, 1)]:
    call(name, inputs, outputs, "float32", root=1)
call("all_gather", 1, 3, "float32", count=1_500_001)
"""


@pytest.mark.slow
def test_sound_kernels_pass_for_every_kind_of_call(machine):
    done = machine.run(THESEUS[0], "-c", EVERY_CALL, THESEUS_DEVICE="cuda", THESEUS_TUNE="1", FAKE_GPUS="3")
    assert done.returncode == 0 and "wrong" not in done.stderr, done.stderr
