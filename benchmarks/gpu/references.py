"""NCCL's ring and MSCCL++'s kernel as the cost model sees them, and the figures that are known of them.

The structure is read from NCCL's src/device (all_reduce.h, prims_simple.h, prims_ll.h, prims_ll128.h, common.h) and
from kernel 6 of MSCCL++'s test/mscclpp-test/allreduce_test.cu.
"""

from __future__ import annotations

from dataclasses import dataclass

from theseus_py.gpu_model import Code, Kernel, Move, Step

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
RANKS = 8
CHANNELS = 24  # of NCCL's rings on 8 A100 or H100


@dataclass(frozen=True)
class Protocol:
    """One of NCCL's protocols.

    chunk: what a channel sends at a time
    base, near_hop, far_hop: the latencies of a ring in its tuning.cc: of a call, over NVLink and over the network
    padding: bytes on a link for one of data, beyond what the model knows from `code`
    """

    name: str
    code: Code
    chunk: int
    base: float
    near_hop: float
    far_hop: float
    padding: float = 1


# At entry each follows a chain of four pointers: channel, peer, connection, head. A Simple step polls once and fences
# only if it has sent; the others have their credit cached. A chunk is half of Simple's buffer of 4 MiB, in two slices,
# and an eighth of the data in the others'.
_SIMPLE_CODE = Code(unroll=8, sources_at_once=2, entry_loads=4, step_loads=1, send_fences=1)
_LL128_CODE = Code(threads=640, unroll=4, sources_at_once=2, entry_loads=4)
SIMPLE = Protocol("Simple", _SIMPLE_CODE, 2 * MIB, 8.4e-6, 3.4e-6, 14e-6)
LL = Protocol("LL", Code(ll=True, sources_at_once=2, entry_loads=4), 32 * KIB, 6.6e-6, 0.6e-6, 2.7e-6)
LL128 = Protocol("LL128", _LL128_CODE, 576_000, 14e-6, 1.9e-6, 4e-6, padding=128 / 120)


def nccl_ring(
    size: int, protocol: Protocol, ranks: int = RANKS, channels: int = CHANNELS, collective: str = "AllReduce"
) -> Kernel:
    """NCCL's AllReduce, AllGather or ReduceScatter of `size` bytes."""
    share = max(size / ranks / channels, 8) * protocol.padding
    chunk = min(share, protocol.chunk * protocol.padding)
    # A slice is at least a 32nd of its largest size, so a short chunk is one slice.
    slices = 2 if protocol is SIMPLE and chunk > protocol.chunk / 64 else 1
    piece = chunk / slices
    send, add, forward = (
        Move(piece, buffers=1, sends=1),
        Move(piece, buffers=1, slots=1, sends=1),
        Move(piece, slots=1, copies=1, sends=1),
    )
    end = [(forward, ranks - 2), (forward._replace(sends=0), 1)]
    primitives = {
        "AllReduce": [(send, 1), (add, ranks - 2), (add._replace(copies=1), 1), *end],
        "AllGather": [(send._replace(copies=1), 1), *end],
        "ReduceScatter": [(send, 1), (add, ranks - 2), (add._replace(copies=1, sends=0), 1)],
    }[collective]
    # With two slices, one travels while the other is worked on.
    steps = [Step([move], awaits=move.slots > 0 and slices == 1, times=times * slices) for move, times in primitives]
    sent = sum(move.sends * times for move, times in primitives) * chunk * channels
    return Kernel(protocol.code, steps, blocks=channels, batches=share / chunk, link_bytes=sent, crossing_bytes=sent)


def mscclpp_two_shot(size: int, ranks: int = RANKS) -> Kernel:
    """MSCCL++'s AllReduce in LL packets, which its test replays in a graph.

    Three TBs serve each peer in the first and last step. In the fold, the first TBs take a packet a thread, and each
    thread reads its sources in turn. The kernel loads one word at entry, its flag.
    """
    code = Code(ll=True, entry_loads=1)
    peers, chunk = ranks - 1, size / ranks
    blocks, one_pass = 3 * peers, code.threads * 8

    def of_first_block(sharers: int) -> float:
        return max(min(chunk, one_pass), chunk / sharers)

    steps = [
        Step([Move(of_first_block(3), buffers=1, sends=1)]),
        Step([Move(of_first_block(blocks), buffers=1, slots=peers, copies=1, sends=peers)], awaits=True),
        Step([Move(of_first_block(3), slots=1, copies=1)], awaits=True),
    ]
    return Kernel(code, steps, blocks=blocks, link_bytes=2 * peers * chunk, in_graph=True)


@dataclass(frozen=True)
class Known:
    """A published figure of an AllReduce on 8 GPUs with NVSwitch: `seconds`, or else `bus_rate`."""

    what: str
    source: str
    size: int
    kernel: Kernel
    seconds: float | None = None
    bus_rate: float | None = None
    sm: int = 90


_TUNING, _MSCCLPP = "NCCL's tuning.cc", "MSCCL++'s perf_ndmv5.jsonl"

#: The model must give these within 25 %.
CALIBRATION = [
    Known("NCCL ring, Simple, 8 GiB", "NVIDIA/nccl-tests#212", 8 * GIB, nccl_ring(8 * GIB, SIMPLE), bus_rate=370e9),
    Known("NCCL ring, LL, 8 B", _TUNING, 8, nccl_ring(8, LL, channels=1), seconds=15e-6),
    Known("MSCCL++, 24 KiB", _MSCCLPP, 24 * KIB, mscclpp_two_shot(24 * KIB), seconds=6.18e-6),
]

#: No bound applies to these; they show where the model errs.
OTHERS = [
    Known("MSCCL++, 48 KiB", _MSCCLPP, 48 * KIB, mscclpp_two_shot(48 * KIB), seconds=6.62e-6),
    Known("MSCCL++, 72 KiB", _MSCCLPP, 72 * KIB, mscclpp_two_shot(72 * KIB), seconds=6.91e-6),
    Known("NCCL ring, Simple, 8 B", _TUNING, 8, nccl_ring(8, SIMPLE, channels=1), seconds=(8.4 + 14 * 3.4) * 1e-6),
    Known("NCCL ring, LL, 1 GiB", _TUNING, GIB, nccl_ring(GIB, LL), bus_rate=141e9),
    Known("NCCL ring, A100", "NVIDIA/nccl-tests#149", 8 * GIB, nccl_ring(8 * GIB, SIMPLE), bus_rate=230e9, sm=80),
]
