"""How quickly and how surely the agents find a slow NIC, in one running job.

Four virtual hosts with four paced rails each, on loopback; the job all-reduces without a pause. One NIC after the other
is capped and restored, first on the machine as it is and then beside four busy loops. Then ranks are slowed instead of
NICs, and at last the job idles. A probe of a paced rail reads the rail's rate, which makes blame easy. So a second job
repeats the caps beside busy loops on the testbed, where probes have to measure. Last, the connections of a job on the
testbed are reset, with one NIC and with two.

The time from a cap to the first request on another schedule has four parts. Detection is what the monitor needs,
planning the linear programs, and the log Raft and its file. The rest is what ranks need to make plans ready, to agree,
and to finish the request that is under way: how long requests take stands below the parts.
"""

from __future__ import annotations

import argparse
import math
import secrets
import signal
import sys
import tempfile
import threading
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness import Result, describe, finish, format_size, in_words, parse_size, parser, table
from benchmarks.healing.nic_job import JobError
from benchmarks.healing.reaction_job import BUSY_LOOPS, HOSTS, PARTS, RAILS, RATE, REQUESTS, Experiments, Measured
from benchmarks.healing.reaction_resets import pauses_after_resets
from benchmarks.healing.reaction_testbed import LoadedCap, caps_on_testbed
from theseus_py import spawn
from theseus_py.demo.healing.watch import JobWatch

TARGET_MS = 250.0
TARGET_QUANTILE = 19 / 20
RESET_TARGET_MS = 250.0
BACK_TARGET_MS = 3000.0
IDLE_TARGET_PERCENT = 2.0


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    made = parser(__doc__)
    made.add_argument("--runs", type=int, help="caps; 20 if not given, and 8 with --quick")
    made.add_argument("--loaded-runs", type=int, help="caps beside busy loops; 50 if not given, and 8 with --quick")
    made.add_argument("--slow-ranks", type=int, help="runs with a slow rank; 10 if not given, and 5 with --quick")
    made.add_argument("--testbed-runs", type=int, help="caps on the testbed; 50 if not given, and 4 with --quick")
    made.add_argument("--resets", type=int, help="for each number of NICs; 30 if not given, and 4 with --quick")
    made.add_argument("--only-resets", action="store_true", help="cap no NIC")
    made.add_argument("--fraction", type=float, default=0.3, help="of its speed that a capped NIC keeps")
    made.add_argument("--bytes", type=parse_size, default="4M", help="of each all-reduce")
    made.add_argument("--png", type=Path, metavar="FILE", help="also draw the times as a histogram")
    given = made.parse_args()
    defaults = (8, 8, 5, 4, 4) if given.quick else (20, 50, 10, 50, 30)
    asked = given.runs, given.loaded_runs, given.slow_ranks, given.testbed_runs, given.resets
    counts = [default if count is None else count for count, default in zip(asked, defaults, strict=True)]
    if counts[0] < 1 or min(counts) < 0 or not 0 <= given.fraction < 1:
        made.error("expected at least one run, no negative count, and a fraction from 0 to below 1")
    machine = describe()
    print(in_words(machine), flush=True)
    try:
        resets = [after_resets(counts[4], nics) for nics in (1, 2) if counts[4]]
        if given.only_resets:
            return finish(given, machine, resets)
        measured = measure(given, counts)
        on_testbed = caps_on_testbed(counts[3], given.fraction, given.bytes) if counts[3] else []
    except (TimeoutError, JobError) as error:
        print(error, file=sys.stderr)
        return 2
    return report_of(given, machine, measured, on_testbed, resets)


def after_resets(runs: int, nics: int) -> Result:
    """The median time from a reset to the next delivered byte. Raises JobError."""
    pauses = np.array(pauses_after_resets(runs, nics)) * 1e3
    name = f"reset to next delivered byte, {nics} NIC{'s' * (nics > 1)}, median of {runs} (max {pauses.max():.0f} ms)"
    return Result(name, float(np.median(pauses)), RESET_TARGET_MS, "ms")


def measure(given: argparse.Namespace, counts: list[int]) -> Measured:
    """Runs the job, and the experiments beside it. Raises TimeoutError if one of them does not end."""
    job = f"reaction-{secrets.token_hex(4)}"
    experiments = Experiments(job, given.fraction)
    failures: list[Exception] = []
    # Agents may still be at it when the ranks are gone.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, JobWatch(job, experiments.take_record):
        idle, over = Path(folder) / "idle", Path(folder) / "over"

        def run() -> None:
            try:
                experiments.start()
                experiments.caps(counts[0])
                experiments.caps_under_load(counts[1])
                experiments.slow_ranks(counts[2])
                experiments.idle(idle)
            except Exception as error:
                failures.append(error)
            finally:
                idle.touch()
                over.touch()

        arguments = ["--bytes", str(given.bytes), "--idle", str(idle), "--until", str(over)]
        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        spawn.spawn(
            spawn.python_command("benchmarks.healing.reaction_rank", *arguments),
            spawn.Layout(HOSTS, HOSTS, RAILS, f"{job}-"),
            environment={
                "THESEUS_NIC_RATE": str(int(RATE)),
                "THESEUS_JOB_ID": job,
                "THESEUS_STATE_DIR": folder,
                "THESEUS_AGENT": f"{sys.executable} -m theseus_py.agent",
            },
            on_report=experiments.take_report,
            timeout=180 + 15 * sum(counts),
        )
        thread.join()
    if failures:
        raise failures[0]
    return experiments.measured


def report_of(
    given: argparse.Namespace,
    machine: dict[str, Any],
    measured: Measured,
    on_testbed: list[LoadedCap],
    resets: list[Result],
) -> int:
    """Prints what was measured and returns an exit status."""
    print(f"emulated NICs at {given.fraction:g} of their speed, all-reduces of {format_size(given.bytes)}")
    for title, rows in (("caps", measured.quiet), (f"caps beside {BUSY_LOOPS} busy loops", measured.loaded)):
        if rows:
            print(table([f"ms, {len(rows)} {title}", "median", "p90", "max"], quantiles(rows)))
    if on_testbed:
        rows = [{"total": cap.switch * 1e3, "back": cap.back * 1e3} for cap in on_testbed]
        print(table([f"ms, {len(rows)} caps on the testbed, loaded", "median", "p90", "max"], quantiles(rows)))
    totals = sorted(row["total"] for row in measured.quiet)
    print(histogram(totals))
    if given.png is not None:
        draw(given.png, measured.quiet)
    within = math.ceil(TARGET_QUANTILE * len(totals))
    back = max(row["back"] for row in measured.quiet)
    results = [
        Result(
            f"cap to first request on another schedule, {within} of {len(totals)}", totals[within - 1], TARGET_MS, "ms"
        ),
        Result(
            f"return to first request on the normal one, longest of {len(totals)}",
            back / 1e3,
            BACK_TARGET_MS / 1e3,
            "s",
        ),
    ]
    for what, runs in (
        ("caps", measured.blamed_quiet),
        (f"caps beside {BUSY_LOOPS} busy loops", measured.blamed_loaded),
        (f"caps on the testbed beside {BUSY_LOOPS} busy loops", [list(cap.blamed) for cap in on_testbed]),
        ("runs with a slow rank", measured.blamed_for_ranks),
    ):
        if runs:
            results.append(Result(f"healthy NICs blamed in {len(runs)} {what}", sum(map(len, runs)), 0, "NICs"))
    results.append(
        Result("busiest agent of an idle job", max(measured.idle_percent), IDLE_TARGET_PERCENT, "% of a core")
    )
    return finish(given, machine, results + resets, samples=measured.quiet, measured=asdict(measured))


def quantiles(rows: list[dict[str, float]]) -> list[list[str]]:
    """One line for each time. A run whose leader changed has no parts."""
    lines = []
    for name in (*PARTS, "total", *REQUESTS, "back"):
        if values := [row[name] for row in rows if name in row]:
            lines.append([name, *(f"{value:.0f}" for value in np.percentile(values, (50, 90, 100)))])
    return lines


def draw(path: Path, rows: list[dict[str, float]]) -> None:
    """A histogram of the totals above, the parts of each below."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, (above, below) = pyplot.subplots(2, 1, figsize=(8, 7), layout="constrained")
    totals = np.array([row["total"] for row in rows])
    above.hist(totals, bins=max(5, len(rows) // 2), color="tab:blue")
    above.axvline(TARGET_MS, color="tab:red", label=f"target {TARGET_MS:.0f} ms")
    above.set(xlabel="cap to first request on another schedule, ms", ylabel="caps")
    above.legend()
    order = np.argsort(totals)
    start = np.zeros(len(rows))
    for name in PARTS:
        part = np.array([rows[index].get(name, 0.0) for index in order])
        below.barh(np.arange(len(rows)), part, left=start, label=name)
        start += part
    below.set(xlabel="ms", ylabel="cap")
    below.legend()
    figure.savefig(path, dpi=120)
    pyplot.close(figure)


def histogram(values: list[float], width: int = 50) -> str:
    """One line for each range of `width` ms that has a value."""
    counts: dict[int, int] = {}
    for value in values:
        counts[int(value // width)] = counts.get(int(value // width), 0) + 1
    lines = sorted(counts)
    return "\n".join(f"{line * width:5d}-{(line + 1) * width:<5d} ms {'#' * counts[line]}" for line in lines)


if __name__ == "__main__":
    sys.exit(main())
