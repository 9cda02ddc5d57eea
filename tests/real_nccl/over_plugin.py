"""Programs for two hosts whose NCCL uses the net plugin."""

import ctypes
import hashlib
import itertools
import json
import os
import re
import time

import numpy as np

from benchmarks.rigs.rank import all_reduce
from benchmarks.rigs.verbs import CUT, DOWN, LIBRARY, SILENT, UP, hgx_host, on_testbed, traffic_of
from real_nccl.cases import check_sum, sums_and_messages

COUNT, MOST_CALLS = 70001, 60


def load(rank, verbs):
    """Gives this host two NICs of the emulated libibverbs."""
    os.environ.update(VERBS_PROCESS=str(rank.number), VERBS_HOSTS="2", VERBS_NICS="2", NCCL_IB_HCA=f"rxe{rank.number}")
    return ctypes.CDLL(verbs, ctypes.RTLD_GLOBAL)


def sums(rank, verbs):
    if verbs is not None:
        load(rank, verbs)
    return sums_and_messages(rank)


def sums_with_rdma_on_one_host(rank, verbs):
    os.environ.update({"THESEUS_NET": "tcp", "THESEUS_NICS": "lo,lo"} if rank.number else {"THESEUS_NET": "auto"})
    return sums(rank, None if rank.number else verbs)


def sums_while_a_nic_dies(rank, verbs):
    """Returns the flushes of the other NIC."""
    emulator, comm = load(rank, verbs), rank.join()
    for call in range(4):
        if call == 1:
            emulator.emulated_verbs_set_link(b"rxe0_1", CUT)
        check_sum(rank, comm, COUNT)
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return traffic_of(emulator, rank.number, 0).reads


def on_hgx_host(rank, gpu=0, **settings):
    """The NIC with the GPU's number is near, and the other is far. Returns the emulator."""
    rank.use_gpu(gpu)
    rank.stream = rank.new_stream()
    os.environ.update(hgx_host(rank.folder / f"host{rank.number}", rank.number, gpus=2))
    emulator = load(rank, str(LIBRARY))
    os.environ.update(settings)
    return emulator


def wrong_elements(rank, comm, call):
    """Each call has other values, so that what an earlier one has left in NCCL's buffers is wrong."""
    values = np.arange(COUNT, dtype=np.float32) + call + 1
    data = rank.on_gpu(values)
    rank.check(all_reduce(rank, comm, data), comm)
    rank.synchronize()
    return int((data != values * rank.ranks).sum())


def outcome(rank, emulator, comm, wrong):
    rank.check(rank.nccl.ncclCommDestroy(comm))
    nics = [traffic_of(emulator, rank.number, nic) for nic in range(2)]
    torn, far_reads = sum(nic.to_far_gpu for nic in nics), sum(nic.from_far_gpu for nic in nics)
    return {"wrong": wrong, "torn": torn, "far_reads": far_reads}


def sums_over_one_nic(rank, far):
    emulator, comm = on_hgx_host(rank, NCCL_IB_HCA=f"rxe{rank.number}_{int(far)}"), rank.join()
    return outcome(rank, emulator, comm, sum(wrong_elements(rank, comm, call) for call in range(4)))


def sums_on_a_detour(rank, link, other_gpu):
    """The near NIC of host 0 gets this state, until the other has sent and received the bytes of several calls."""
    emulator, comm = on_hgx_host(rank, other_gpu * rank.number), rank.join()
    wrong = wrong_elements(rank, comm, call := 0)
    emulator.emulated_verbs_set_link(b"rxe0_0", link)

    def has_detoured():
        sent, copied = traffic_of(emulator, 0, 1).bytes, sum(traffic_of(emulator, 0, nic).copied for nic in range(2))
        return min(sent, copied - sent) > 3 * 4 * COUNT

    while not rank.meet(b"done" * has_detoured()):
        assert call < MOST_CALLS, "the data stays on the faulty NIC"
        wrong += wrong_elements(rank, comm, call := call + 1)
    emulator.emulated_verbs_set_link(b"rxe0_0", UP)
    return outcome(rank, emulator, comm, wrong + wrong_elements(rank, comm, call + 1))


def sum_with_a_dead_card(rank):
    """Returns NCCL's error, and the bytes of the GPU's memory that the far NIC has touched."""
    emulator, comm = on_hgx_host(rank), rank.join()
    check_sum(rank, comm, COUNT)
    rank.meet()
    emulator.emulated_verbs_set_link(b"rxe0_0", SILENT)
    rank.check(all_reduce(rank, comm, rank.on_gpu(np.ones(COUNT, np.float32))))
    while not (error := rank.outcome(0, comm)) and not rank.is_idle(rank.stream):
        time.sleep(0.05)
    rank.meet()
    rank.check(rank.nccl.ncclCommAbort(comm))
    far = traffic_of(emulator, rank.number, 1)
    return error, far.to_far_gpu + far.from_far_gpu


def sums_on_a_card_with_two_ports(rank):
    """Returns each port's bytes while both work, and the wrong elements before and after one goes down."""
    emulator, host = on_hgx_host(rank, VERBS_GPU_SWITCHES="0"), rank.folder / f"host{rank.number}"
    first, second = (host / "sys" / f"rxe{rank.number}_{port}" / "device" for port in range(2))
    (place := first.resolve().with_suffix(".1")).mkdir()
    second.unlink()
    second.symlink_to(place)
    text, nets = (host / "topology.xml").read_text(), r"<net [^>]*>"
    own, other = re.findall(nets, text)
    (host / "topology.xml").write_text(text.replace(other, "").replace(own, own + other))
    comm = rank.join()
    wrong = wrong_elements(rank, comm, 0)
    sent = [traffic_of(emulator, rank.number, port).bytes for port in range(2)]
    emulator.emulated_verbs_set_link(b"rxe0_0", DOWN)
    return sent, outcome(rank, emulator, comm, wrong + wrong_elements(rank, comm, 1))["wrong"]


def traced_sums(rank):
    """Returns for each transport a digest of its sums, and the emulator's trace."""
    trace, found = rank.folder / f"trace{rank.number}", {}
    on_hgx_host(rank, VERBS_TRACE=str(trace))
    trace.touch()
    with trace.open() as lines:
        for network in ("IB", "Theseus"):
            comm, digest = rank.join(netName=network.encode()), hashlib.sha256()
            for count in (1, 1000, 4096, 4100, COUNT, 4 * COUNT):
                data = rank.on_gpu(np.random.default_rng([rank.number, count]).random(count, np.float32))
                rank.check(all_reduce(rank, comm, data), comm)
                rank.synchronize()
                digest.update(data.tobytes())
            rank.check(rank.nccl.ncclCommDestroy(comm))
            found[network] = digest.hexdigest(), [json.loads(line) for line in lines]
    return found


def sums_until_stopped(rank):
    """Until the job's folder has the file "stop"."""
    comm = rank.join()
    for call in itertools.count():
        assert wrong_elements(rank, comm, call) == 0
        print("summed", flush=True)
        if rank.meet(b"stop" * (rank.folder / "stop").exists()):
            break
    rank.check(rank.nccl.ncclCommDestroy(comm))


def sums_on_the_testbed(rank):
    os.environ.update(on_testbed(rank.folder / f"rank{rank.number}", int(os.environ["GROUP_RANK"]), ["eth0", "eth1"]))
    emulator = ctypes.CDLL(str(LIBRARY), ctypes.RTLD_GLOBAL)
    sums_until_stopped(rank)
    return sum(traffic_of(emulator, rank.number // 2, nic).to_far_gpu for nic in range(2))
