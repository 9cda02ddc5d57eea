"""The ranks of test_api.py. Each case calls some of NCCL's functions, and notes their results and outputs."""

import ctypes
import os
import re
import struct
import time
import zlib
from ctypes import byref, c_char_p, c_int, c_void_p, create_string_buffer
from pathlib import Path

import numpy as np

from benchmarks.rigs.binding import MAGIC, SUM, UNSET, VERSION, CollConfig, Config, Team, UniqueId, pointer, size
from benchmarks.rigs.rank import FLOAT32, all_reduce, with_values

WINDOW_BYTES = 2 << 20
SIMULATION_MAGIC = 0x74685283


class Observer:
    """Calls NCCL's functions by name, and keeps what it has seen."""

    def __init__(self, rank):
        self.rank, self.seen = rank, []

    def __getattr__(self, name):
        def call(*arguments, shows=lambda: None):
            result = getattr(self.rank.nccl, name)(*arguments)
            shown = list(bytes(result)) if isinstance(result, Team) else result
            self.seen.append([name, repr(shown), repr(shows() if result == 0 else None)])
            return result

        return call

    def note(self, name, value):
        self.seen.append([name, "0", repr(value)])

    def drawn(self, count):
        return self.rank.on_gpu(np.random.default_rng(self.rank.number).standard_normal(count, np.float32))

    def bits(self, array):
        self.rank.synchronize()
        return zlib.crc32(array.tobytes())

    def describe(self, comm):
        number, data = c_int(), self.drawn(8)
        for query in (self.ncclCommCount, self.ncclCommUserRank, self.ncclCommCuDevice, self.ncclCommGetAsyncError):
            query(comm, byref(number), shows=lambda: number.value)
        self.note("sum", (all_reduce(self.rank, comm, data), self.bits(data)))

    def shared_id(self, make, *arguments):
        made = UniqueId()
        if self.rank.number == 0:
            make(*arguments, byref(made))
        return UniqueId.from_buffer_copy(self.rank.meet(bytes(made)))


def options(length, members=b"", magic=MAGIC):
    return create_string_buffer(struct.pack("QII", length, magic, VERSION) + members, length)


def library(see, comm):
    nccl, number = see.rank.nccl, c_int()
    see.ncclGetVersion(byref(number), shows=lambda: number.value)
    for code in range(10):
        see.ncclGetErrorString(code)
    see.ncclCommCount(comm, None)
    see.note("ncclGetLastError", "count" in nccl.last_error(comm))
    for name in ("ncclResetDebugInit", "ncclResetDebugInitInternal"):
        log = see.rank.folder / f"{name}{see.rank.number}"
        os.environ.update(NCCL_DEBUG="INFO", NCCL_DEBUG_SUBSYS="COLL", NCCL_DEBUG_FILE=str(log))
        getattr(nccl, name)()
        see.describe(comm)
        see.note(name, log.read_text().count("opCount"))


def parameters(see, _):
    nccl, keys, count, handle, text = see.rank.nccl, ctypes.POINTER(c_char_p)(), c_int(), c_void_p(), c_char_p()
    wanted = [b"NCCL_DEBUG", b"NCCL_DEBUG_SUBSYS", b"NCCL_DEBUG_TIMESTAMP_FORMAT", b"NCCL_DEBUG_TIMESTAMP_LEVELS"]
    see.ncclParamGetAllParameterKeys(byref(keys), byref(count), shows=lambda: set(wanted) - set(keys[: count.value]))
    raw = create_string_buffer(32)
    for key in wanted:
        see.ncclParamGetParameter(key, byref(text), byref(count), shows=lambda: (text.value, count.value))
        see.ncclParamBind(byref(handle), key)
        see.ncclParamGet(handle, raw, len(raw), byref(count), shows=lambda: raw.raw[: count.value])
        for kind in ("I8", "I16", "I32", "I64", "U8", "U16", "U32", "U64"):
            getattr(see, f"ncclParamGet{kind}")(handle, raw, shows=lambda: raw.raw)
        if b"TIMESTAMP" in key:  # Theseus has settings of the other names, and gives their text
            see.ncclParamGetStr(handle, byref(text), shows=lambda: text.value)
    see.ncclParamBind(byref(handle), b"NCCL_NO_SUCH")
    dump, output = see.rank.folder / f"dump{see.rank.number}", os.dup(1)
    with dump.open("w") as file:
        os.dup2(file.fileno(), 1)
        nccl.ncclParamDumpAll()
        ctypes.CDLL(None).fflush(None)
        os.dup2(output, 1)
    see.note("ncclParamDumpAll", sorted(set(re.findall(r"NCCL_\w+", dump.read_text()))))


def collectives(see, comm):
    rank, count = see.rank, size(1000)
    sent, received = see.drawn(1000 * rank.ranks), see.drawn(1000 * rank.ranks)
    buffers, where = (pointer(sent), pointer(received), count, FLOAT32), (comm, rank.stream)
    rooted = dict.fromkeys(("Broadcast", "Gather", "Scatter"), (1,))
    further = {"AllReduce": (SUM,), "ReduceScatter": (SUM,), "Reduce": (SUM, 1), "AllGather": (), "AlltoAll": ()}

    def outcome():
        return see.bits(received), rank.cuda.fake_last_grid()

    for name, more in (further | rooted).items():
        for suffix, config in (("", ()), ("Config", (byref(CollConfig.default()),)), ("Config", (None,))):
            received[:] = 0
            getattr(see, f"nccl{name}{suffix}")(*buffers, *more, *where, *config, shows=outcome)
    see.ncclBcast(pointer(received), count, FLOAT32, 1, *where, shows=outcome)
    see.ncclGroupStart()
    see.ncclSend(pointer(sent), count, FLOAT32, (rank.number + 1) % rank.ranks, *where)
    see.ncclRecv(pointer(received), count, FLOAT32, (rank.number - 1) % rank.ranks, *where)
    see.ncclGroupEnd(shows=outcome)
    op = c_int()
    for residence, scalar in enumerate([see.drawn(1), np.float32([0.3])]):
        see.ncclRedOpCreatePreMulSum(byref(op), pointer(scalar), FLOAT32, residence, comm)
        see.ncclAllReduce(*buffers, op, *where, shows=outcome)
        see.ncclRedOpDestroy(op, comm)
    see.note("launches", rank.cuda.fake_nccl_launches())


def simulation(see, comm):
    data = see.drawn(1000)
    for calls, magic in ((0, SIMULATION_MAGIC), (1, SIMULATION_MAGIC), (2, SIMULATION_MAGIC), (1, 0), (1, None)):
        info = None if magic is None else options(24, struct.pack("f", -1), magic)
        see.ncclGroupStart()
        for _ in range(calls):
            all_reduce(see.rank, comm, data)
        see.ncclGroupSimulateEnd(info, shows=lambda info=info: info and struct.unpack_from("f", info, 16)[0] > 0)
        see.note("estimate", (info and struct.unpack_from("f", info, 16), see.bits(data)))
        see.ncclGroupEnd()
    see.describe(comm)


def non_blocking(see, blocking):
    """Only the parent is polled. Rank 0 comes late."""
    rank, child, data = see.rank, c_void_p(), see.drawn(8)
    comm, info = rank.join(blocking=0), options(24, struct.pack("f", -1), SIMULATION_MAGIC)
    see.ncclGroupStart()
    all_reduce(rank, comm, data)
    see.note("simulated", (rank.outcome(rank.nccl.ncclGroupSimulateEnd(info), comm), info.raw, see.bits(data)))
    for parent in (comm, blocking):
        time.sleep(0.1 * (rank.number == 0))
        config, count = with_values(Config.default(), {"blocking": 0}), c_int()
        rank.check(rank.nccl.ncclCommSplit(parent, 0, 0, byref(child), config), parent)
        see.ncclCommCount(child, byref(count), shows=lambda count=count: count.value)


def life_cycle(see, _):
    rank, (first, second, child, grown) = see.rank, (c_void_p() for _ in range(4))
    last, value = rank.ranks - 1, ctypes.c_uint64()
    see.ncclCommInitRank(byref(first), rank.ranks, see.shared_id(see.ncclGetUniqueId), rank.number)
    ids = (UniqueId * 2)(*(see.shared_id(see.ncclGetUniqueId) for _ in range(2)))
    see.ncclCommInitRankScalable(byref(second), rank.ranks, rank.number, 2, ids, None)
    see.describe(second)
    for change, flags in ((see.ncclCommSuspend, [1]), (see.ncclCommResume, [])):
        change(second, *flags)
        for statistic in range(4):
            see.ncclCommMemStats(second, statistic, byref(value), shows=lambda: value.value)
    see.ncclCommSplit(second, 7, -rank.number, byref(child), None)
    see.describe(child)
    see.ncclCommSuspend(child, 1)
    see.ncclCommFinalize(child)
    see.ncclCommDestroy(child)
    if rank.number != last:
        see.ncclCommShrink(first, byref(c_int(last)), 1, byref(child), None, 0)
        see.describe(child)
    unique_id = see.shared_id(see.ncclCommGetUniqueId, child)
    old, place = (None, last) if rank.number == last else (child, -1)
    see.ncclCommGrow(old, rank.ranks, byref(unique_id), place, byref(grown), None)
    see.describe(grown)
    rank.meet()
    see.ncclCommRevoke(grown, 0)
    see.ncclCommAbort(second)
    see.ncclCommInitAll(byref(child), 1, byref(c_int(rank.number)))
    see.describe(child)
    for ending in (see.ncclCommFinalize, see.ncclCommDestroy, see.ncclCommAbort):
        ending(None)


def teams(see, comm):
    properties = options(152)
    # Without the hash, which is new for each communicator, and without padding.
    see.ncclCommQueryProperties(
        comm, properties, shows=lambda: struct.unpack_from("16x4i2?2i?i12x2i64?Q3?", properties)
    )
    world, near, rail = see.ncclTeamWorld(comm), see.ncclTeamLsa(comm), see.ncclTeamRail(comm)
    see.ncclTeamCft(comm, 0)
    see.ncclTeamCftMultimem(comm)
    for team in (world, near, rail):
        see.ncclTeamRankToWorld(comm, team, 0)
        see.ncclTeamRankToLsa(comm, team, 0)
    needs = {
        "LsaBarrier": (near, 2),
        "GinBarrier": (comm, rail, 2),
        "GinOutbox": (2, 12),
        "GinInboxA2A": (world, 2, 12),
        "LLA2A": (2, see.ncclLLA2ACalcSlots(7, 12)),
    }
    handle, need = create_string_buffer(64), create_string_buffer(56)
    see.ncclGroupStart()
    for name, arguments in needs.items():
        create = getattr(see, f"nccl{name}CreateRequirement")
        create(*arguments, handle, need, shows=lambda: struct.unpack_from("8x2Q8x2i", need))
    see.ncclGroupEnd()


def memory(see, comm):
    buffer, handle, window, found = (c_void_p() for _ in range(4))
    see.ncclMemAlloc(byref(buffer), size(WINDOW_BYTES))
    for length in (WINDOW_BYTES, 0):
        see.ncclCommRegister(comm, buffer, size(length), byref(handle))
        see.ncclCommDeregister(comm, handle)
    see.ncclCommDeregister(comm, None)
    for offset in (0, 4):
        start = c_void_p(buffer.value + offset)
        if see.ncclCommWindowRegister(comm, start, size(8192), byref(window), 0, shows=lambda: bool(window)) == 0:
            see.ncclWinGetUserPtr(comm, window, byref(found), shows=lambda: found.value == buffer.value)
            window_addresses(see, comm, window)
            one_sided(see, comm, buffer, window)
            see.ncclCommWindowDeregister(comm, window)
    see.ncclMemFree(buffer)
    see.ncclMemFree(None)


def window_addresses(see, comm, window):
    found, place, offset = c_void_p(), (window, size(64)), size(0)
    for name, more in {"LsaMultimem": (), "Multimem": (c_void_p(4096),), "Lsa": (1,), "Peer": (1,)}.items():
        ask = getattr(see, f"ncclGet{name}DevicePointer")
        ask(*place, *more, byref(found), shows=lambda: found.value and found.value % 4096)
    for name, more in {"Multimem": (), "Cft": (0, see.ncclTeamCft(comm, 0)), "Peer": (1,)}.items():
        ask = getattr(see, f"ncclGet{name}DeviceLeInfo")
        ask(*place, *more, byref(c_int()), byref(offset), shows=lambda: offset.value)


def one_sided(see, comm, buffer, window):
    """The emulated GPUs have no stream memory operations, so these name a signal that NCCL refuses."""
    where = comm, see.rank.stream
    see.ncclPutSignal(buffer, size(8), FLOAT32, 1, window, size(0), 99, 0, 0, *where)
    see.ncclSignal(1, 99, 0, 0, *where)
    see.ncclWaitSignal(1, (c_int * 4)(1, 1, 99, 0), *where)


def device_communicator(see, comm):
    """The requirements are gone before the group ends, as when a loop over GPUs declares them."""
    handle, made = c_int(-1), create_string_buffer(1024)
    resource = create_string_buffer(struct.pack("4Q", 0, 4096, 128, ctypes.addressof(handle)), 56)
    members = struct.pack("2Q?5i?4i?2i", ctypes.addressof(resource), 0, 0, 0, 2, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, UNSET)
    needs = options(136, members)
    see.ncclGroupStart()
    see.ncclDevCommCreate(comm, needs, made)
    for each in (needs, resource):
        ctypes.memset(each, 0, len(each))
    see.ncclGroupEnd(shows=lambda: (handle.value, struct.unpack_from("8x2i4x2i", made)))
    see.ncclGroupStart()
    see.ncclDevCommDestroy(comm, made)
    ctypes.memset(made, 0, len(made))
    see.ncclGroupEnd()


def observe(rank, cases):
    """Returns by case a list of function, result and outputs."""
    see, comm = Observer(rank), c_void_p()
    see.ncclSetEncryption(options(32))
    see.ncclCommInitRankConfig(byref(comm), rank.ranks, see.shared_id(see.ncclGetUniqueId), rank.number, None)
    found = {}
    for case in cases:
        globals()[case](see, comm)
        found[case], see.seen = see.seen, []
    return found


def encoded(values):
    return {name: value.encode() if isinstance(value, str) else value for name, value in values.items()}


def communicator_options(rank, configs):
    """Returns for each config the first error, or else what NCCL has logged of it, the sum and its thread blocks."""
    see, found = Observer(rank), []
    log = Path(os.environ["NCCL_DEBUG_FILE"].replace("%p", str(os.getpid())))
    for values in configs:
        comm, data, unique_id = c_void_p(), see.drawn(1 << 16), see.shared_id(see.ncclGetUniqueId)
        begin, config = len(log.read_text()) if found else 0, with_values(Config.default(), encoded(values))
        result = rank.nccl.ncclCommInitRankConfig(byref(comm), rank.ranks, unique_id, rank.number, config)
        if rank.outcome(result, comm) or rank.outcome(all_reduce(rank, comm, data), comm):
            found.append("refused")
            continue
        logged = re.findall(r"Comm config (.* set to .*)", log.read_text()[begin:])
        found.append([logged, see.bits(data), rank.cuda.fake_last_grid()])
        rank.meet()
        rank.check(rank.nccl.ncclCommAbort(comm))
    return found


def call_options(rank, configs):
    """Returns for each config the result, the sum and its thread blocks."""
    see, comm = Observer(rank), rank.join()
    sent, received = see.drawn(1 << 16), see.drawn(1 << 16)
    extension = create_string_buffer(struct.pack("Q3i", 0, 77, 1, 5), 24)
    addresses = {"ext": ctypes.addressof(extension), "launchCompletionEvent": rank.made_by("cuEventCreate", 2)}
    for values in configs:
        received[:] = 0
        config = {name: addresses.get(name, value) for name, value in encoded(values).items()}
        see.ncclAllReduceConfig(
            *(pointer(sent), pointer(received), size(len(sent)), FLOAT32, SUM, comm, rank.stream),
            with_values(CollConfig.default(), config),
            shows=lambda: (see.bits(received), rank.cuda.fake_last_grid()),
        )
    return see.seen
