"""Puts old bugs back into the multi-rail layer, and reports the first seed of the simulation that finds each.

Run it after `make build`. It compiles copies in a temporary folder, and changes neither the sources nor the build.
Exit status 1: a bug was not found, or the seed that found it also fails without it.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]
BUILD = ROOT / "build"
TRANSPORT = ROOT / "csrc" / "transport"
SIMULATION = "SimulationTest.MessagesArriveOnceAndInOrderWhileAnyPathWorks"


class Bug(NamedTuple):
    name: str
    file: str  # in multirail
    right: str
    wrong: str

    @property
    def source(self) -> Path:
        return TRANSPORT / "multirail" / self.file

    def mutated(self) -> str:
        """Raises ValueError if the source has changed so that the bug no longer fits."""
        text = self.source.read_text()
        if text.count(self.right) != 1:
            raise ValueError(f"{self.source} must hold '{self.right}' once: adapt the bug in {__file__}")
        return text.replace(self.right, self.wrong)


BUGS = (
    Bug("what a reset connection had taken is not resent", "send_window.cc", "  next_ = acked_;\n", ""),
    Bug(
        "a connection whose data vanishes is never replaced",
        "sender.cc",
        "context_.reconnects ? silence_limit() :",
        "context_.reconnects ? 1e9 :",
    ),
    Bug("failover tries only the next rail", "failover.cc", "if (stuck) open_spare(", "if (false) open_spare("),
    Bug(
        "a path does not take back what it left to a rail that has failed since",
        "failover.cc",
        "port.unsettled() && take_back_one(",
        "false && take_back_one(",
    ),
    Bug(
        "avoided paths wait for each other's spare connections",
        "failover.cc",
        "return path.spare->in_flight_bytes() > 0 && path.health",
        "return path.health",
    ),
    Bug(
        "what a slow path has skipped waits for an idle rail",
        "failover.cc",
        " && port.next_to_resend(Resend::Skipped) != sequence",
        "",
    ),
)


class Programs:
    """Builds simulations. The library's transport is one object, so it is compiled anew, apart from the bugs' files."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        commands = json.loads((BUILD / "compile_commands.json").read_text())
        command = shlex.split(next(each["command"] for each in commands if "theseus_transport.dir" in each["command"]))
        self.compiler = [*command[: command.index("-o")], "-O1", "-w", f"-I{ROOT / 'tests'}"]
        apart = sorted({bug.source for bug in BUGS})
        rest = [*sorted(set(TRANSPORT.rglob("*.cc")) - set(apart)), Path(__file__).with_name("simulation_test.cc")]
        self.objects = {source: self.compile(source.stem, source.read_text()) for source in apart}
        self.objects[TRANSPORT] = self.compile("rest", "".join(f'#include "{source}"\n' for source in rest))

    def compile(self, name: str, text: str) -> Path:
        source = self.folder / f"{name}.cc"
        source.write_text(text)
        subprocess.run([*self.compiler, "-c", source, "-o", source.with_suffix(".o")], check=True)
        return source.with_suffix(".o")

    def link(self, bug: Bug | None) -> Path:
        objects = self.objects | ({} if bug is None else {bug.source: self.compile("bug", bug.mutated())})
        archives = sorted(set(BUILD.glob("archive/libtheseus_*.a")) - {BUILD / "archive" / "libtheseus_transport.a"})
        libraries = ["-Wl,--start-group", *archives, "-Wl,--end-group", "-lgtest_main", "-lgtest", "-pthread", "-ldl"]
        program = self.folder / ("right" if bug is None else "wrong")
        subprocess.run([self.compiler[0], "-o", program, *objects.values(), *libraries], check=True)
        return program


def first_failure(program: Path, seeds: str) -> str | None:
    """Returns the first seed that fails. Raises CalledProcessError if the program crashes."""
    environment = {**os.environ, "THESEUS_TEST_SEEDS": seeds}
    done = subprocess.run([program, f"--gtest_filter={SIMULATION}"], env=environment, capture_output=True, text=True)
    if found := re.search(r"THESEUS_TEST_SEEDS=(\d+)", done.stdout):
        return found[1]
    done.check_returncode()
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="1-100000", metavar="FIRST-LAST", help="to try for each bug")
    seeds = parser.parse_args().seeds
    status = 0
    with tempfile.TemporaryDirectory() as folder:
        programs = Programs(Path(folder))
        right = programs.link(None)
        for bug in BUGS:
            seed = first_failure(programs.link(bug), seeds)
            if seed is None:
                outcome, status = f"NOT FOUND by seeds {seeds}", 1
            elif first_failure(right, seed) is not None:
                outcome, status = f"seed {seed} FAILS WITHOUT THE BUG too", 1
            else:
                outcome = f"found by seed {seed}"
            print(f"{bug.name}: {outcome}", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
