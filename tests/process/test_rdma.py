"""Whole communicators over the emulated libibverbs: two hosts, each a process."""

from __future__ import annotations

import signal
import uuid
from pathlib import Path

import pytest
from gpu_machine.system import EMULATED
from process.processes import Ranks

VERBS = Path(__file__).resolve().parents[2] / "build" / "tests" / "verbs"

pytestmark = needs_verbs = pytest.mark.skipif(
    not (VERBS / "libibverbs.so.1").exists(),
    reason="the emulated libibverbs is not built: install libibverbs-dev, and run make tests-build",
)


def over_verbs(**settings):
    common = {"THESEUS_NET": "verbs", "LD_LIBRARY_PATH": str(VERBS), "VERBS_WIRE": uuid.uuid4().hex}
    return common | {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "NET", "NCCL_SOCKET_IFNAME": "=lo", **settings}


def start(body, log, **settings):
    def place(rank):
        return {"THESEUS_HOST": f"h{rank}", "VERBS_PROCESS": str(rank), "NCCL_DEBUG_FILE": f"{log}{rank}"}

    return Ranks(f"rdma_bodies.{body}", 2, place, over_verbs(**settings))


def log_of(body, folder, **settings):
    with start(body, folder / "log", **settings) as ranks:
        ranks.wait_for("done")
    return (folder / "log0").read_text()


@pytest.mark.slow
def test_each_shared_buffer_is_registered_once_and_no_other(tmp_path):
    log = log_of("on_host", tmp_path)
    if "will be copied" in log:
        pytest.skip("no buffer is registered under a limit of locked memory: run ulimit -l unlimited")
    assert log.count("is registered with the NICs") == 6


@pytest.mark.slow
def test_a_job_survives_resets_of_all_its_tcp_connections(tmp_path):
    assert "resumed the control connection" in log_of("with_resets", tmp_path, NCCL_DEBUG_SUBSYS="NET,BOOTSTRAP")


# The emulated libibverbs cannot reach the memory of a real GPU.
@pytest.mark.parametrize(
    ("settings", "path"),
    [
        ({"NCCL_NET_GDR_LEVEL": "SYS"}, "by GPUDirect"),
        ({"NCCL_NET_GDR_LEVEL": "SYS", "NCCL_DMABUF_ENABLE": "0"}, "by GPUDirect"),
        ({}, "through host memory: the distance from RDMA port emulated0 to GPU emu:0 is SYS"),
        ({"NCCL_NET_GDR_LEVEL": "near"}, "through host memory"),
    ],
    ids=["dma-buf", "peermem", "far", "a level that NCCL ignores"],
)
def test_gpus_use_gpudirect_where_the_nic_is_near_enough(tmp_path, settings, path):
    log = log_of("on_gpus", tmp_path, **EMULATED, **settings)
    assert f"sends to rank 1 on rail 0 {path}" in log
    assert f"receives from rank 1 on rail 0 {path}" in log
    assert "cannot flush" not in log


@pytest.mark.parametrize("state", [1, 2], ids=["silent", "down"])
def test_failover_from_gpu_memory_needs_no_cuda_queue(state):
    def place(rank):
        return {"THESEUS_HOST": f"h{rank}", "VERBS_PROCESS": str(rank), "NCCL_IB_HCA": f"rxe{rank}"}

    settings = over_verbs(**EMULATED) | {"VERBS_HOSTS": "2", "VERBS_NICS": "2", "NCCL_DEBUG": ""}
    settings |= {"NCCL_NET_GDR_LEVEL": "SYS", "THESEUS_EMU_ONE_QUEUE": "1"}
    with Ranks("rdma_bodies.with_a_dying_nic", 2, place, settings, state=state) as ranks:
        ranks.wait_for("done")


@pytest.mark.parametrize("failover", ["1", "0"])
def test_a_send_that_has_returned_survives_an_abrupt_end(failover, tmp_path):
    def place(rank):
        return {"THESEUS_HOST": f"h{rank}", "VERBS_PROCESS": str(rank), "NCCL_IB_HCA": f"rxe{rank}"}

    settings = over_verbs(VERBS_HOSTS="2", VERBS_NICS="2", NCCL_DEBUG="", THESEUS_FAILOVER=failover)
    with Ranks("rdma_bodies.send_and_die", 2, place, settings, tally=str(tmp_path / "sent")) as ranks:
        assert ranks[1].wait_for_end() == -signal.SIGALRM
        ranks[0].tell(count=(tmp_path / "sent").stat().st_size)
        ranks[0].wait_for("done")
