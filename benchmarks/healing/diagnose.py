"""Whether `theseus diagnose` names a late rank, a stopped rank, a slow NIC and a skipped call, and how soon.

16 ranks on four virtual hosts with four paced rails each, on loopback, train with data-parallel groups and pipelines.
The clock runs from the fault to the end of the first run of the command that has findings; these must name the cause
and nothing else. Between the faults, the command must find nothing.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.harness import Result, describe, finish, in_words, parser

RANKS, HOSTS, RAILS = 16, 4, 4
RATE = 25e6  # bytes a second: 200 Mbit/s
TARGET_SECONDS = 5.0
GIVE_UP_SECONDS = 8.0  # less than the heartbeat timeout, which would end a job with a stopped rank
RECOVERY_SECONDS = 60.0

Findings = list[dict[str, Any]]


class Trial:
    """One job, and the faults that it gets. A skipped call comes last, since the job does not recover from it."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.job = f"diagnose-{secrets.token_hex(4)}"
        self.orders = folder / f"{self.job}.orders"
        self.pids: dict[int, int] = {}
        self.rows: list[dict[str, Any]] = []
        self._draw = random.Random(seed)
        self._order("")

    def run(self) -> None:
        """Goes through all cases, and ends the ranks."""
        try:
            for case in (self._late, self._stopped, self._slow_nic, self._skipped):
                self._wait_until_healthy()
                began = time.monotonic()
                findings = self._diagnose()
                self._note("nothing wrong", began, findings, right=findings == [])
                case()
        except TimeoutError as error:
            print(error, file=sys.stderr)
        finally:
            for pid in self.pids.values():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _order(self, text: str) -> None:
        self.orders.with_suffix(".new").write_text(text)
        self.orders.with_suffix(".new").replace(self.orders)

    def _diagnose(self) -> Findings | None:
        """Returns None until all ranks are known and the NICs are watched."""
        command = [
            sys.executable,
            "-c",
            "from theseus_py.cli import main; main()",
            "diagnose",
            "--json",
            "--job",
            self.job,
        ]
        printed = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        answer = json.loads(printed) if printed else None
        if not answer or answer["processes"] != RANKS:
            return None
        # On few cores, the ranks truly wait for each other in turn.
        others = [each for each in answer["notes"] if "a different rank" not in each]
        return None if others else list(answer["findings"])

    def _wait_until_healthy(self) -> None:
        deadline = time.monotonic() + RECOVERY_SECONDS
        while (findings := self._diagnose()) != []:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the job did not become healthy: {findings and findings[0]['summary']}")

    def _note(self, case: str, began: float, findings: Findings | None, *, right: bool) -> None:
        seconds = time.monotonic() - began
        self.rows.append({"case": case, "seconds": seconds, "right": right, "findings": findings})
        print(f"{case}: {'right' if right else 'WRONG'} after {seconds:.1f} s", flush=True)
        for finding in findings or []:
            print("\n      ".join([f"    {finding['summary']}", *finding["details"]]))

    def _expect(self, case: str, is_right: Callable[[dict[str, Any]], bool]) -> None:
        began = time.monotonic()
        while not (findings := self._diagnose()) and time.monotonic() < began + GIVE_UP_SECONDS:
            pass
        self._note(case, began, findings, right=findings is not None and len(findings) == 1 and is_right(findings[0]))

    def _expect_rank(self, case: str, kind: str, rank: int) -> None:
        self._expect(case, lambda found: (found["kind"], [each["rank"] for each in found["ranks"]]) == (kind, [rank]))

    def _late(self) -> None:
        rank = self._draw.randrange(RANKS)
        self._order(f"late {rank}")
        self._expect_rank("late rank", "late", rank)
        self._order("")

    def _stopped(self) -> None:
        rank = self._draw.randrange(RANKS)
        os.kill(self.pids[rank], signal.SIGSTOP)
        self._expect_rank("stopped rank", "stopped", rank)
        os.kill(self.pids[rank], signal.SIGCONT)

    def _slow_nic(self) -> None:
        from theseus_py import _core

        host, rail = self._draw.randrange(HOSTS), self._draw.randrange(RAILS)
        _core.set_nic_rate(f"{self.job}-{host}", rail, RATE / 10)
        self._expect("slow NIC", lambda found: found.get("address") == f"127.0.{host + 1}.{rail + 1}")
        _core.set_nic_rate(f"{self.job}-{host}", rail, RATE)

    def _skipped(self) -> None:
        rank = self._draw.randrange(RANKS)
        self._order(f"skip {rank}")
        self._expect_rank("skipped call", "skipped", rank)


def run_trial(folder: Path, seed: int) -> list[dict[str, Any]]:
    """Starts a job, and returns a row for each diagnosis."""
    from theseus_py import spawn

    trial = Trial(folder, seed)
    thread = threading.Thread(target=trial.run, daemon=True)
    thread.start()
    with contextlib.suppress(spawn.RankFailed):  # the trial ends by killing the ranks
        spawn.spawn(
            spawn.python_command("benchmarks.healing.diagnose_rank", "--orders", str(trial.orders)),
            spawn.Layout(RANKS, HOSTS, RAILS, f"{trial.job}-"),
            environment={
                "THESEUS_NIC_RATE": str(int(RATE)),
                "THESEUS_JOB_ID": trial.job,
                "THESEUS_STATE_DIR": str(folder),
                "THESEUS_AGENT": f"{sys.executable} -m theseus_py.agent",
            },
            on_report=lambda rank, report: trial.pids.update({rank: report["pid"]}),
        )
    thread.join()
    return trial.rows


def results_of(rows: list[dict[str, Any]], jobs: int) -> Iterator[Result]:
    """Yields the share of right answers and the longest time of each case. A case that did not run counts as wrong."""
    for case in ("late rank", "stopped rank", "slow NIC", "skipped call", "nothing wrong"):
        own = [row for row in rows if row["case"] == case]
        due = jobs * (4 if case == "nothing wrong" else 1)
        yield Result(f"{case}: right", 100 * sum(row["right"] for row in own) / due, 100, "%", at_least=True)
        yield Result(
            f"{case}: longest", max((row["seconds"] for row in own), default=float("inf")), TARGET_SECONDS, "s"
        )


def main() -> int:
    """Entry point."""
    made = parser(__doc__)
    made.add_argument("--jobs", type=int, help="4 if not given, and 1 with --quick")
    given = made.parse_args()
    jobs = given.jobs or (1 if given.quick else 4)
    machine = describe()
    print(in_words(machine))
    # Agents may still run when the ranks are gone.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        os.environ["THESEUS_STATE_DIR"] = folder
        rows = [row for seed in range(jobs) for row in run_trial(Path(folder), seed)]
    return finish(given, machine, list(results_of(rows, jobs)), samples=rows)


if __name__ == "__main__":
    sys.exit(main())
