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

from benchmarks.harness import Result, describe, finish, in_words, parser, real_nccl, table
from benchmarks.verbs.net_harness import VERSIONS, End, Plugin, transfer
from benchmarks.verbs.verbs_cost import EMULATOR, PROGRAM, inclusive_costs
from theseus_py.drop_in import NET_PLUGIN, library_path

VERBS = PROGRAM.with_name("verbs") / "libibverbs.so.1"
MESSAGES, MESSAGE_BYTES = 256, 32 << 10
DEPTHS = (1, 8)  # messages in flight
# Callgrind ends a profile at each call of this function.
_MARK = "emulated_verbs_traffic"
_NCCL, _OURS = "ncclIb", "theseus::nccl_net::(anonymous namespace)::"
_ENTRIES = [_NCCL + name for name in ("Isend", "Irecv", "Test")]
_ENTRIES += [_OURS + name for name in ("send_10", "receive_10", "test")]


def table_of_nccl(path: str) -> int:
    """Loads NVIDIA's library, and returns the address of its verbs transport."""
    listing = subprocess.check_output(["nm", path], text=True)
    offsets = {name: int(at, 16) for at, name in re.findall(r"^(\w+) \w (ncclNetIb|ncclGetVersion)$", listing, re.M)}
    known = ctypes.cast(ctypes.CDLL(path).ncclGetVersion, ctypes.c_void_p).value or 0
    return known - offsets["ncclGetVersion"] + offsets["ncclNetIb"]


def exchange(plugin: Plugin, verbs: ctypes.CDLL) -> None:
    """Leaves two profiles for each depth: of what came before, and of its messages."""
    plugin.optional = False
    plugin.devices()
    sender, receiver = (End(plugin, end, max(DEPTHS), MESSAGE_BYTES) for end in plugin.pair())
    transfer(sender, receiver, [MESSAGE_BYTES] * 16)
    for depth in DEPTHS:
        verbs[_MARK](b"", None)
        offsets = range(0, depth * MESSAGE_BYTES, MESSAGE_BYTES)
        for _ in range(MESSAGES // depth):
            requests = []
            for end, post in ((receiver, plugin.irecv), (sender, plugin.isend)):
                requests += [
                    post(end.end, ctypes.addressof(end.buffer) + at, MESSAGE_BYTES, end.region) for at in offsets
                ]
                verbs.emulated_verbs_deliver()
            if not all(request and plugin.test(request) == MESSAGE_BYTES for request in requests):
                raise ValueError(f"{plugin.name} needs further calls for a message")
        verbs[_MARK](b"", None)


def counted() -> None:
    """What runs under callgrind."""
    verbs = ctypes.CDLL(str(VERBS), ctypes.RTLD_GLOBAL)
    for library in (table_of_nccl(os.environ["THESEUS_NCCL"]), str(library_path(NET_PLUGIN))):
        exchange(Plugin(library, VERSIONS[-1]), verbs)
    os._exit(0)


def per_message(profile: Path) -> float:
    """Returns the instructions at both ends, without those of the emulator."""
    text = profile.read_text()
    whole = int(re.findall(r"^totals: (\d+)", text, re.M)[0])
    emulator = sum(cost for (_, callee), cost in inclusive_costs(text).items() if EMULATOR.match(callee))
    if not 0 < emulator < whole:
        raise ValueError("the profile lacks the transport or the emulator: build them with their symbols")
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
        flags = [f"--toggle-collect={entry}(*" for entry in _ENTRIES]
        flags += [f"--dump-before={_MARK}*", f"--callgrind-out-file={name}/profile"]
        flags += ["--compress-strings=no", "--compress-pos=no", "--fair-sched=yes", "--quiet"]
        program = [sys.executable, "-c", "from benchmarks.verbs.plugin_cost import counted; counted()"]
        subprocess.run(["valgrind", "--tool=callgrind", *flags, *program], env=os.environ | settings, check=True)
        counts = [per_message(Path(name, f"profile.{2 * (index + 1)}")) for index in range(2 * len(DEPTHS))]
    pairs = list(zip(DEPTHS, counts[: len(DEPTHS)], counts[len(DEPTHS) :], strict=True))
    print(table(["in flight", "NCCL's transport", "the plugin"], [[f"{each:.0f}" for each in row] for row in pairs]))
    results = [
        Result(f"instructions, {depth} in flight", ours / stock, 1.5, "x NCCL's") for depth, stock, ours in pairs
    ]
    return finish(given, machine, results)


if __name__ == "__main__":
    sys.exit(main())
