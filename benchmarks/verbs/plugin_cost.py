"""Instructions that a message costs in the net plugin and in NCCL's own verbs transport, counted by callgrind.

One harness calls both as NCCL's proxy does, and polls only when there is a result. NCCL's transport is that of
NVIDIA's library, found in its symbol table. The messages cross the emulated libibverbs, whose own instructions are left
out. Needs valgrind, and `make test-real-nccl` once.
"""

from __future__ import annotations

import ctypes
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.harness import Result, describe, finish, in_words, parser, table
from benchmarks.harness.callgrind import READABLE, inclusive_costs
from benchmarks.rigs import real_nccl
from benchmarks.verbs.net_harness import VERSIONS, End, Plugin, transfer
from benchmarks.verbs.verbs_cost import EMULATOR, PROGRAM
from theseus_py.drop_in import NET_PLUGIN, library_path

VERBS = PROGRAM.with_name("verbs") / "libibverbs.so.1"
MESSAGES, MESSAGE_BYTES = 128, 32 << 10
DEPTHS = (1, 8)  # messages in flight
# Callgrind misses the entry of a function that ctypes calls. So it counts all of ffi_call, and the same calls to
# an empty function are subtracted. It ends a profile at each getsid.
_DELIVERY = "Hardware::deliver_all("
_FLAGS = ["--toggle-collect=ffi_call", "--dump-before=getsid", *READABLE]


def table_of_nccl(path: str) -> int:
    """Loads NVIDIA's library, and returns the address of its verbs transport."""
    listing = subprocess.check_output(["nm", path], text=True)
    offsets = {name: int(at, 16) for at, name in re.findall(r"^(\w+) \w (ncclNetIb|ncclGetVersion)$", listing, re.M)}
    known = ctypes.cast(ctypes.CDLL(path).ncclGetVersion, ctypes.c_void_p).value or 0
    return known - offsets["ncclGetVersion"] + offsets["ncclNetIb"]


def rounds(plugin: Plugin, sender: End, receiver: End, verbs: ctypes.CDLL) -> bool:
    """Leaves two profiles for each depth: of what came before, and of its messages. Returns whether all arrived."""
    sizes = set()
    for depth in DEPTHS:
        os.getsid(0)
        offsets = range(0, depth * MESSAGE_BYTES, MESSAGE_BYTES)
        for _ in range(MESSAGES // depth):
            requests = []
            for end, post in ((receiver, plugin.irecv), (sender, plugin.isend)):
                start = ctypes.addressof(end.buffer)
                requests += [post(end.end, start + at, MESSAGE_BYTES, end.region) for at in offsets]
                verbs.emulated_verbs_deliver()
            sizes |= {plugin.test(request) for request in requests}
        os.getsid(0)
    return sizes == {MESSAGE_BYTES}


def counted() -> None:
    """What runs under callgrind."""
    verbs = ctypes.CDLL(str(VERBS), ctypes.RTLD_GLOBAL)
    for library in (table_of_nccl(str(real_nccl.release().library)), str(library_path(NET_PLUGIN))):
        plugin = Plugin(library, VERSIONS[-1])
        plugin.optional = False
        plugin.devices()
        sender, receiver = (End(plugin, end, max(DEPTHS), MESSAGE_BYTES) for end in plugin.pair())
        transfer(sender, receiver, [MESSAGE_BYTES] * 16)
        if not rounds(plugin, sender, receiver, verbs):
            raise ValueError(f"{plugin.name} needs further calls for a message")
    empty = ctypes.CFUNCTYPE(ctypes.c_int)(("fegetround", ctypes.CDLL("libm.so.6")))
    plugin.functions = dict.fromkeys(plugin.functions, empty)
    rounds(plugin, sender, receiver, verbs)
    os._exit(0)


def per_message(profile: Path) -> float:
    """Returns the instructions at both ends, without those of the emulator."""
    text = profile.read_text()
    whole = int(re.findall(r"^totals: (\d+)", text, re.M)[0])
    costs = inclusive_costs(text).items()
    emulator = sum(cost for (_, callee), cost in costs if EMULATOR.match(callee) or _DELIVERY in callee)
    if not 0 < emulator < whole:
        raise ValueError("the profile lacks the emulator: build it with its symbols")
    return (whole - emulator) / MESSAGES


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    given = parser(__doc__).parse_args()
    if reason := real_nccl.lacking() or (shutil.which("valgrind") is None and "install valgrind"):
        print(f"this cannot run here: {reason}", file=sys.stderr)
        return 2
    machine = describe()
    print(f"{in_words(machine)}; counted, on an emulated libibverbs")
    with tempfile.TemporaryDirectory() as name:
        settings = real_nccl.rank_of("", {}, Path(name), theseus=False, plugin=False)[1]
        settings |= {"NCCL_IB_DISABLE": "0", "NCCL_IB_GID_INDEX": "0", "NCCL_SOCKET_IFNAME": "=lo"}
        settings |= {"VERBS_HOSTS": "1", "VERBS_NICS": "4", "PYTHONPATH": str(PROGRAM.parents[2])}
        settings["LD_LIBRARY_PATH"] += f":{VERBS.parent}"
        flags = [*_FLAGS, f"--callgrind-out-file={name}/profile", "--fair-sched=yes", "--quiet"]
        program = [sys.executable, "-c", "from benchmarks.verbs.plugin_cost import counted; counted()"]
        subprocess.run(["valgrind", "--tool=callgrind", *flags, *program], env=os.environ | settings, check=True)
        counts = [per_message(Path(name, f"profile.{2 * (index + 1)}")) for index in range(3 * len(DEPTHS))]
    by_depth = [counts[index :: len(DEPTHS)] for index in range(len(DEPTHS))]
    pairs = [(depth, stock - empty, ours - empty) for depth, (stock, ours, empty) in zip(DEPTHS, by_depth, strict=True)]
    print(table(["in flight", "NCCL's transport", "the plugin"], [[f"{each:.0f}" for each in row] for row in pairs]))
    results = [
        Result(f"instructions, {depth} in flight", ours / stock, 1.2, "x NCCL's") for depth, stock, ours in pairs
    ]
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
