"""The ranks of test_gin.py."""

import os
import struct
from ctypes import byref, c_void_p, create_string_buffer

from benchmarks.rigs.binding import size
from benchmarks.rigs.verbs import on_testbed
from real_nccl.network_cases import sum_ones

MAGIC = 0xCAFEBEEF
WINDOW_BYTES = 2 << 20


def with_head(version, members):
    """From 2.29 on, a struct begins with its size and version."""
    head = struct.pack("QII", 16 + len(members), MAGIC, version) if version >= 22900 else b""
    return create_string_buffer(head + members, 256)


def properties(rank, comm, version):
    """All behind the head. NCCL 2.28 has no such question."""
    told = with_head(version, bytes(24 if version < 22907 else 40))
    if version >= 22900:
        rank.check(rank.nccl.ncclCommQueryProperties(comm, told))
    return told.raw[16:56].hex()


def sums_beside_gin(rank, version, uses_gin, blocking=1):
    """Returns the communicator's properties before and after it has made a window and a device communicator."""
    os.environ.update(on_testbed(rank.folder / f"rank{rank.number}", rank.number // 2, ["eth0", "eth1"]))
    comm = rank.join(blocking=blocking)
    sum_ones(rank, comm, rank.ranks)
    seen = [properties(rank, comm, version)]
    if uses_gin:
        memory, window, on_device = c_void_p(), c_void_p(), create_string_buffer(4096)
        rank.check(rank.nccl.ncclMemAlloc(byref(memory), size(WINDOW_BYTES)))
        rank.check(rank.nccl.ncclCommWindowRegister(comm, memory, size(WINDOW_BYTES), byref(window), 0), comm)
        # ginForceEnable, one context and one signal.
        needs = with_head(version, struct.pack("2Q?5i?3i", 0, 0, False, 0, 0, 0, 0, 0, True, 1, 1, 0))
        rank.check(rank.nccl.ncclDevCommCreate(comm, needs, on_device), comm)
        seen += [bool(window), properties(rank, comm, version)]
        sum_ones(rank, comm, rank.ranks)
        rank.check(rank.nccl.ncclDevCommDestroy(comm, on_device), comm)
        rank.check(rank.nccl.ncclCommWindowDeregister(comm, window), comm)
    rank.meet()
    rank.check(rank.nccl.ncclCommDestroy(comm))
    return seen
