"""Runs drawn programs on gloo and on Theseus, and compares their results and which ranks fail.

    python tests/torch/differential/compare.py --count 2000
    python tests/torch/differential/compare.py --first 17 --count 1 --verbose

Ranks are forked from this process, which has imported torch and started none of its threads. Each program draws its
adapter, unless THESEUS_TORCH_ADAPTER names one. What the installed torch's gloo cannot do is not drawn.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import gc
import json
import math
import os
import pprint
import select
import signal
import sys
import tempfile
import time
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

import calls
import torch
import torch.distributed as dist
from probe import lacking_features
from programs import Program, Step, draw
from signalling import hold_back, signal_in_wait

from theseus_common.pidfd import open_process
from theseus_py import _core
from theseus_py.torch import factory

# Nothing may take this long, except after a bug.
WAIT_LIMIT = 30
SHORT_TIMEOUT = timedelta(seconds=0.5)
# Of the faulty rank, where it is not 0.
STATUSES = {"exit": 3, "raise": 1, "kill": -signal.SIGKILL}


@dataclass
class Outcome:
    """What one rank did."""

    results: list[Any] = field(default_factory=list)  # of each step that it completed
    error: str | None = None
    status: int = 0  # as os.waitstatus_to_exitcode has it


def wait_for(*paths: Path, seconds: float = math.inf) -> None:
    deadline = time.monotonic() + seconds
    while not all(path.exists() for path in paths) and time.monotonic() < deadline:
        time.sleep(0.002)


def meet(prefix: Path, rank: int, size: int) -> None:
    """A barrier that needs no group."""
    Path(f"{prefix}{rank}").touch()
    wait_for(*(Path(f"{prefix}{each}") for each in range(size)))


def end_as_drawn(ending: str, backend: str, others_done: list[Path]) -> NoReturn:
    """The faulty rank's end. Where it raises or exits, the interpreter ends as a user's would."""
    if ending == "absent":
        # gloo's sends and receives keep the timeout that the group began with, so there the rank leaves in the end.
        wait_for(*others_done, seconds=1.5 * SHORT_TIMEOUT.total_seconds() if backend == "gloo" else math.inf)
    elif ending == "destroy":
        dist.destroy_process_group()
    elif ending == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif backend == "gloo":
        os._exit(STATUSES.get(ending, 0))  # the control need not spend seconds on torch's exit handlers
    elif ending == "raise":
        raise RuntimeError("the drawn fault")
    elif ending in ("return", "exit"):
        sys.exit(STATUSES.get(ending, 0))
    os._exit(0)


def join(program: Program, backend: str, rank: int, folder: Path, step: int) -> list[Any]:
    """Make the program's groups, before `step`."""
    wait_limit = timedelta(seconds=WAIT_LIMIT)
    store = dist.FileStore(str(folder / f"store{step}"), -1)
    dist.init_process_group(backend, store=store, rank=rank, world_size=program.size, timeout=wait_limit)
    groups = [dist.group.WORLD, *(dist.new_group(list(ranks), wait_limit) for ranks in program.groups[1:])]
    # A gloo rank may still be connecting when another one's constructor has returned.
    meet(folder / f"joined{step}-", rank, program.size)
    return groups


def hand_over_to_child() -> None:
    """Returns in a forked child; the parent ends as that does."""
    if child := os.fork():
        os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) & 0xFF)


@contextlib.contextmanager
def drawn_signal(step: Step, rank: int, release: Path) -> Iterator[list[Any]]:
    """Yields a list that tells where the handler has run."""
    handled: list[Any] = []
    with contextlib.ExitStack() as stack:
        if step.signal and step.signal[0] == rank:
            number = signal.Signals[step.signal[1]]
            signal.signal(
                number, lambda *_: handled.append(f"handled {'after' if release.exists() else 'in'} the wait")
            )
            stack.enter_context(signal_in_wait(number, release))
        elif step.signal:
            hold_back(release)
        yield handled


def run_rank(program: Program, backend: str, rank: int, folder: Path) -> NoReturn:
    """One rank's process. It logs each step at once, since it may not live to the next."""
    os.environ.update(program.settings[rank])
    _core.reload_settings()
    log = (folder / f"log{rank}").open("w", buffering=1)
    fault, retired = program.fault, []
    groups = join(program, backend, rank, folder, 0)
    for number, step in enumerate(program.steps):
        if number in program.restarts:
            meet(folder / f"leaving{number}-", rank, program.size)
            dist.destroy_process_group()
            hand_over_to_child()
            # The old groups stay referenced: freeing one of gloo's would wait for threads that the child lacks.
            retired.append(groups)
            groups = join(program, backend, rank, folder, number)
        if fault is not None and fault.step == number:
            if fault.ending == "absent":
                # Only now may timeouts be short: no rank is still in a step that has to succeed.
                meet(folder / "there", rank, program.size)
                for ranks, group in zip(program.groups, groups, strict=True):
                    if rank in ranks and fault.rank in ranks:
                        dist.distributed_c10d._set_pg_timeout(SHORT_TIMEOUT, group)
            if fault.rank == rank:
                others = [folder / f"done{each}" for each in range(program.size) if each != rank]
                end_as_drawn(fault.ending, backend, others)
        try:
            with drawn_signal(step, rank, folder / f"release{number}") as handled:
                results = calls.run_step(program, step, rank, groups, control=backend == "gloo")
            print(json.dumps({"results": results + handled}), file=log)
        except Exception as error:
            print(json.dumps({"error": f"{type(error).__name__}: {error}"}), file=log)
            os._exit(1)
    dist.destroy_process_group()
    os._exit(0)


def run(program: Program, backend: str, verbose: bool) -> list[Outcome]:
    """Run a program; a rank that hangs is killed, and says so."""
    folder = Path(tempfile.mkdtemp(prefix="differential"))
    ranks: dict[int, tuple[int, int]] = {}
    for rank in range(program.size):
        pid = os.fork()
        if pid == 0:
            os.setpgid(0, 0)
            if not verbose:
                os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            run_rank(program, backend, rank, folder)
        ranks[open_process(pid)] = rank, pid
    outcomes = [Outcome() for _ in range(program.size)]
    deadline = time.monotonic() + 2 * WAIT_LIMIT
    while ranks:
        ended = select.select(list(ranks), [], [], max(0, deadline - time.monotonic()))[0]
        for descriptor in ended or list(ranks):
            rank, pid = ranks.pop(descriptor)
            if not ended:
                os.killpg(pid, signal.SIGKILL)  # with the children that it has forked
                outcomes[rank].error = "it hangs"
            outcomes[rank].status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            os.close(descriptor)
            (folder / f"done{rank}").touch()
    for rank, outcome in enumerate(outcomes):
        log = folder / f"log{rank}"
        for entry in map(json.loads, log.read_text().splitlines() if log.exists() else []):
            outcome.error = entry.get("error", outcome.error)
            outcome.results += [entry["results"]] if "results" in entry else []
    for path in folder.iterdir():
        path.unlink()
    folder.rmdir()
    return outcomes


def differences(program: Program, control: list[Outcome], ours: list[Outcome]) -> list[str]:
    """What is wrong with `ours`."""
    found = []
    failing = program.failing_steps()
    for rank, (theirs, own) in enumerate(zip(control, ours, strict=True)):
        unequal = [number for number, (a, b) in enumerate(zip(theirs.results, own.results, strict=False)) if a != b]
        found += [f"rank {rank}, step {n}: gloo has {theirs.results[n]}, we {own.results[n]}" for n in unequal[:1]]
        story = f"rank {rank} made {len(own.results)} steps and ended with {own.status}, {own.error}"
        story += f"; on gloo {len(theirs.results)} steps, {theirs.status}, {theirs.error}"
        if program.fault is None:
            right = all(each.status == 0 and len(each.results) == len(program.steps) for each in (theirs, own))
        elif rank == program.fault.rank:
            status = STATUSES.get(program.fault.ending, 0)
            right = own.error is None and len(own.results) == program.fault.step and own.status == status
        else:
            timed_out = "timeout" in (own.error or "") and program.fault.ending != "absent"
            both_fail = own.status == 1 and own.error is not None and theirs.status != 0
            right = both_fail and len(own.results) in failing[rank] and not timed_out
            story += f"; it has to fail in {failing[rank]}"
        found += [] if right else [story]
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="programs")
    parser.add_argument("--verbose", action="store_true", help="show the programs and what the ranks print")
    options = parser.parse_args()
    os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo", THESEUS_AGENT="off")
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    factory.compiled_adapter()  # compiled and loaded once, instead of by each rank
    factory.compiled_adapter.cache_clear()
    gc.freeze()
    lacking = lacking_features()
    if options.verbose:
        print("this torch's gloo lacks", sorted(lacking))
    adapter = {"python": "python", "compiled": "compiled"}.get(os.environ.get("THESEUS_TORCH_ADAPTER", ""))
    counts: collections.Counter[str] = collections.Counter()
    for seed in range(options.first, options.first + options.count):
        program = draw(seed, lacking, adapter)
        if options.verbose:
            pprint.pprint(program, width=160)
        sys.stdout.flush()
        control, ours = (run(program, backend, options.verbose) for backend in ("gloo", "theseus"))
        found = differences(program, control, ours)
        for line in found:
            print(f"seed {seed} ({program.fault}): {line}")
        counts["differ" if found else "agree"] += 1
        counts["with a fault"] += program.fault is not None
        counts["signals"] += sum(step.signal is not None for step in program.steps)
        for rank in program.failing_steps():
            ahead = len(ours[rank].results) - len(control[rank].results)
            counts["the same" if ahead == 0 else "a later" if ahead > 0 else "an earlier"] += 1
    steps = ", ".join(f"{counts[when]} at {when} step" for when in ("the same", "a later", "an earlier"))
    print(f"{counts['with a fault']} programs have a fault; their other ranks fail {steps} as on gloo")
    print(f"{counts['signals']} steps have a signal")
    print(f"{counts['agree']} programs agree with gloo, {counts['differ']} differ")
    return 1 if counts["differ"] else 0


if __name__ == "__main__":
    sys.exit(main())
