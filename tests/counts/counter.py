"""Counts what the hot paths cost, by running paths.c under callgrind.

Valgrind shows every x86-64 CPU with AVX2 as the same model, so the library and libc choose the same code on each.
"""

from __future__ import annotations

import os
import re
import shutil
import statistics
import subprocess
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from abi.binding import REPOSITORY
from abi.test_fallback import compile_driver, copy_fake

from benchmarks.harness.callgrind import READABLE, costs_in
from benchmarks.native.programs import SOURCES

HERE = Path(__file__).resolve().parent
AS_ROOT = ["unshare", "-Ur"] if os.getuid() else []

# By the name of a count. Each system call also has a count of its own, which only explains a change of their sum.
Counts = dict[str, float]
INSTRUCTIONS, ALLOCATIONS, CLOCK_READS, SYSTEM_CALLS = "instructions", "allocations", "clock reads", "system calls"
EACH_SYSTEM_CALL = "system call "


class HotPath(NamedTuple):
    body: str  # of paths.c
    calls: int  # in a round: a multiple of the periods of whatever only some calls do
    rounds: int
    settings: Mapping[str, str]

    @property
    def is_creation(self) -> bool:
        return self.body == "creation"


PATHS = {
    "shared_memory": HotPath("host", 64, 3, {"THESEUS_DEVICE": "host"}),
    "tcp": HotPath("host", 64, 5, {"THESEUS_DEVICE": "host", "THESEUS_HOST": "set by each rank"}),
    "cuda": HotPath("gpu", 2048, 2, {"THESEUS_DEVICE": "cuda", "THESEUS_NCCL": "/none"}),
    "nccl": HotPath("gpu", 128, 3, {"THESEUS_DEVICE": "auto"}),
    "creation": HotPath("creation", 1, 9, {"THESEUS_DEVICE": "host"}),
}

_LIBC = re.compile(r"/(libc\.so|ld-linux)[^/]*$")
_ALLOCATOR = re.compile(r"(__libc_)?(malloc|calloc|realloc|memalign|posix_memalign|aligned_alloc)")
# Valgrind's log has the thread and the name of each system call.
_SYSTEM_CALL = re.compile(r"SYSCALL\[\d+,(\d+)\]\(\d+\) (?:sys_)?(\w+)")
_ROUND = re.compile(r"round begins(.*?)round ends", re.DOTALL)
# The turns of paths.c, and a clock that only valgrind reads through the kernel.
_NOT_THE_LIBRARYS = {"semop", "semtimedop", "clock_gettime"}
# While ranks join, the number of these depends on which thread runs first.
_RACING = {
    *("futex", "poll", "ppoll", "epoll_wait", "epoll_pwait", "sched_yield", "clock_nanosleep"),  # waiting
    *("read", "write", "recvfrom", "recvmsg", "accept4"),  # waking a thread, and taking what has arrived
    *("brk", "mmap", "munmap", "mprotect", "madvise"),  # growing and trimming the heaps
}
# Frames without a payload. One of them ends a session, and a rank sends it only if its peer's has not come first.
_EMPTY_FRAME = re.compile(r"SYSCALL\S+ sys_sendto \( \d+, \w+, 8,")


def lacking() -> str:
    """Return what this machine lacks for counting, or nothing."""
    if missing := [tool for tool in ("cc", "valgrind", "unshare") if shutil.which(tool) is None]:
        return " and ".join(missing)
    tried = subprocess.run([*AS_ROOT, "unshare", "-nmi", "true"], capture_output=True, check=False)
    return "the right to make namespaces" if tried.returncode else ""


class Rig:
    """The program and the fakes of the driver and of NCCL, built in `folder`. What they do themselves is left out."""

    def __init__(self, libraries: Path, folder: Path) -> None:
        self.folder = folder.resolve()
        self.program = self.folder / "paths"
        headers = [f"-I{SOURCES}", f"-I{REPOSITORY / 'csrc/nccl_api/include'}"]
        links = [libraries / "libnccl.so.2", f"-Wl,-rpath,{libraries}", "-ldl"]
        sources = [HERE / "paths.c", SOURCES / "ranks.c"]
        subprocess.run(["cc", "-O1", *headers, *sources, *links, "-o", self.program], check=True)
        driver = compile_driver(self.folder / "driver", "-DONLY_COUNTED")
        self.on_gpus = {
            "LD_LIBRARY_PATH": str(driver),
            "THESEUS_NVRTC": str(driver / "libcuda.so.1"),
            "THESEUS_KERNEL_CACHE": "off",
            "THESEUS_NCCL": str(copy_fake(self.folder / "nccl")),
            "FAKE_NCCL_MARK": "1",
            "FAKE_MACHINE": str(self.folder / "output"),
        }

    def count(self, path: HotPath, **more_settings: str) -> Counts:
        """Return the counts of one call on its own thread, or those of one creation on all threads of both ranks."""
        rounds = self._rounds(path, self._run(path, more_settings))
        # Only more work can disturb a call. A creation's last steps can also slip into the next round.
        typical = statistics.median_low if path.is_creation else min
        counts = {name: typical([each[name] for each in rounds]) for name in sorted(set().union(*rounds))}
        counts[SYSTEM_CALLS] = sum(count for name, count in counts.items() if name.startswith(EACH_SYSTEM_CALL))
        if path.is_creation:
            del counts[CLOCK_READS]  # the watch thread reads it whenever it wakes
        return {name: round(count / path.calls, 0 if name == INSTRUCTIONS else 4) for name, count in counts.items()}

    def _run(self, path: HotPath, more_settings: Mapping[str, str]) -> Path:
        output = self.folder / "output"
        shutil.rmtree(output, ignore_errors=True)
        output.mkdir()
        # Nothing is inherited, because the cost of reading a setting grows with the environment.
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.folder)}
        environment |= {**(self.on_gpus if path.body == "gpu" else {}), **path.settings, **more_settings}
        flags = ["--tool=callgrind", *READABLE, "--dump-line=no", "--trace-syscalls=yes", "--vgdb=no"]
        flags += [f"--callgrind-out-file={output}/profile.%p", f"--log-file={output}/log.%p"]
        flags += [f"--separate-threads={'no' if path.is_creation else 'yes'}"]
        command = [*AS_ROOT, "valgrind", *flags, str(self.program), path.body, str(path.rounds), str(path.calls)]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(command)} failed; valgrind's logs are in {output}\n{done.stderr}")
        return output

    def _rounds(self, path: HotPath, output: Path) -> list[Counter[str]]:
        rounds: list[Counter[str]] = [Counter() for _ in range(path.rounds)]
        for log in output.glob("log.*"):
            for index, text in enumerate(_ROUND.findall(log.read_text(errors="replace"))):
                profile = output / f"profile{log.suffix}.{index + 1}{'' if path.is_creation else '-01'}"
                rounds[index].update(self._in_profile(profile.read_text()))
                rounds[index].update(_system_calls(text, path))
        return rounds

    def _in_profile(self, profile: str) -> dict[str, int]:
        counts = dict.fromkeys((INSTRUCTIONS, ALLOCATIONS, CLOCK_READS), 0)
        for function, callee, calls, instructions in costs_in(profile):
            if function.binary.startswith(f"{self.folder}/"):
                # The call of libc that runs main() was made before the round, and includes everything.
                if callee is not None and calls > 0 and _LIBC.search(callee.binary):
                    counts[INSTRUCTIONS] -= instructions
            elif callee is None:
                counts[INSTRUCTIONS] += instructions
            elif _ALLOCATOR.fullmatch(callee.name) and not _ALLOCATOR.fullmatch(function.name):
                counts[ALLOCATIONS] += calls
            elif callee.name == "clock_gettime":
                counts[CLOCK_READS] += calls
        return counts


def _system_calls(log: str, path: HotPath) -> list[str]:
    if path.is_creation:
        log = _EMPTY_FRAME.sub("", log)
    return [
        EACH_SYSTEM_CALL + name
        for thread, name in _SYSTEM_CALL.findall(log)
        if name not in _NOT_THE_LIBRARYS and (name not in _RACING if path.is_creation else thread == "1")
    ]
