"""`theseus report`: its estimates of the times saved and lost against measured ones (emulated), and its page's size."""

from __future__ import annotations

import math
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from benchmarks.harness import Result, describe, finish, in_words, parser
from benchmarks.harness.browser import MISSING, Browser, has_browser
from benchmarks.healing import drawn_record
from benchmarks.healing.nic_caps import GOODPUT, Cap, allowed_seconds
from benchmarks.healing.nic_variants import agent_command
from theseus_py.report.page import page_of
from theseus_py.report.reader import Record, newest_record, read
from theseus_py.report.summary import Summary
from theseus_py.testbed import JobFailed, Testbed, TestbedError

RATE = 100e6  # bit/s: the NICs set the times, not the processors, and a tenth still carries the monitor's probes
_HEALTHY_SECONDS = 30.0  # before the cap; a record counts whole steps, so a few would not tell their time
_JOB_SECONDS = 170.0
_WITHOUT_HEALING = {"THESEUS_AGENT": "off", "THESEUS_ADAPT": "off", "THESEUS_FAILOVER": "0"}
_PAINTED = "new Promise(done => requestAnimationFrame(() => setTimeout(() => done(performance.now() / 1000))))"


@dataclass(frozen=True)
class Setting:
    """A job that does `steps` from the cap on. The cap is lifted after `lasts` seconds."""

    name: str
    hosts: int
    nics: int
    size: int
    compute: float
    cap: Cap
    steps: int
    lasts: float = math.inf

    @property
    def healthy_steps(self) -> int:
        network = allowed_seconds("all_reduce", self.size, self.hosts, self.nics, RATE)
        return math.ceil(_HEALTHY_SECONDS / (self.compute + network))


SETTINGS = (
    Setting("4 x 4 NICs, one at 0.1 to the end, half compute", 4, 4, 15 << 20, 0.5, Cap(1, 2, 0.1), 14),
    Setting("3 x 3 NICs, one at 0.3 to the end, no compute", 3, 3, 20 << 20, 0.0, Cap(2, 0, 0.3), 26),
    Setting("3 x 4 NICs, one at 0.2 for 40 s, a third compute", 3, 4, 20 << 20, 0.3, Cap(0, 3, 0.2), 58, 40.0),
)


def seconds_from_the_cap(setting: Setting, environment: dict[str, str]) -> tuple[float, float]:
    """Runs the job on a testbed of its own, and also returns the part of those seconds that the cap has cost.

    Raises JobFailed, TestbedError and TimeoutError.
    """
    before, cap = setting.healthy_steps, setting.cap
    rank = [sys.executable, str(Path(__file__).with_name("report_rank.py"))]
    command = [*rank, str(before + setting.steps), str(setting.size), str(setting.compute)]
    ends: dict[int, float] = {}
    with Testbed(setting.hosts, setting.nics, RATE) as bed:

        def on_line(_: int, line: str) -> None:
            if line.startswith("step "):
                _word, step, moment = line.split()
                ends[int(step)] = float(moment)
                if int(step) == before:
                    bed.cap(cap.host, cap.nic, cap.fraction)

        job = bed.launch(command, environment=environment, on_line=on_line)
        deadline = time.monotonic() + _JOB_SECONDS
        while job.running() and time.monotonic() < min(deadline, ends.get(before, math.inf) + setting.lasts):
            job.pump(0.05)
        bed.cap(cap.host, cap.nic, 1.0)
        job.wait(max(1.0, deadline - time.monotonic()))
        if folder := environment.get("THESEUS_RECORD_DIR"):
            _await_end(Path(folder))
    seconds, half = ends[before + setting.steps] - ends[before], before // 2
    return seconds, seconds - setting.steps * (ends[before] - ends[before - half]) / half


def _await_end(folder: Path) -> None:
    """The testbed's end would kill the agents before their last lines."""
    deadline = time.monotonic() + 10
    while not read(newest_record(folder)).ended and time.monotonic() < deadline:
        time.sleep(0.2)


def estimates(settings: tuple[Setting, ...], folder: Path) -> tuple[list[Result], list[dict[str, object]]]:
    """A job and its baseline begin together, and nothing else runs. Raises as `seconds_from_the_cap` does."""
    results, details = [], []
    for number, setting in enumerate(settings):
        records = folder / f"setting{number}"
        environment = {"THESEUS_AGENT": agent_command(), "THESEUS_RECORD_DIR": str(records)}
        with ThreadPoolExecutor(2) as pair:
            runs = pair.map(seconds_from_the_cap, [setting] * 2, [environment, _WITHOUT_HEALING])
            (healed, lost), (without, _) = runs
        summary = Summary(read(newest_record(records)))
        saving, found = summary.saving, ", ".join(f"{fault.health or 0:.2f}" for fault in summary.faults)
        print(
            f"{setting.name}: {without:.1f} s without healing, {healed:.1f} s with; "
            f"saved {without - healed:.1f} s, estimated {saving.seconds:.1f} s from a health of {found or 'nothing'}"
        )
        print(f"  had the agents measured the cap exactly: {_with_true_speed(summary.record, setting.cap):.1f} s")
        reported = "not known" if summary.time_lost is None else f"{summary.time_lost:.1f} s"
        print(f"  lost with healing: {lost:.1f} s, reported as {reported}")
        print(f"  a healthy step, which is the least that a record can count: {summary.step_seconds or math.nan:.1f} s")
        results.append(Result(f"{setting.name}: error", 100 * abs(saving.seconds / (without - healed) - 1), 20, "%"))
        details.append({"setting": setting.name, "without": without, "healed": healed, "estimate": saving.seconds})
    return results, details


def _with_true_speed(record: Record, cap: Cap) -> float:
    """Tells an error of the monitor from one of the method. It is no result, since a user has no such knowledge."""
    speed = max((nic.speed for host in record.hosts.values() for nic in host.nics), default=0.0)
    health = cap.fraction * (RATE / 8 * GOODPUT / speed if speed else 1)
    events = [msgspec.structs.replace(event, health=health) for event in record.events]
    return Summary(replace(record, events=events)).saving.seconds


def large_page(folder: Path) -> list[Result]:
    """256 hosts of 8 NICs for a week: a sample every 10 s, and a fault every minute."""
    week = 7 * 86400
    record = drawn_record.write(folder / "week.jsonl", drawn_record.drawn(256, 8, week, week // 60, 10))
    page, begin = folder / "week.html", time.monotonic()
    summary = Summary(read(record))
    page.write_text(page_of(summary), encoding="utf-8")
    print(
        f"a week's record of {record.stat().st_size / 1e6:.0f} MB and {len(summary.record.events):,} events "
        f"became a page in {time.monotonic() - begin:.1f} s"
    )
    results = [Result("page for 256 hosts and a week: size", page.stat().st_size / 1e6, 5, "MB")]
    if not has_browser():
        print(f"not measured, the time to open it: {MISSING}")
        return results
    with Browser() as browser:
        browser.open(page.as_uri())
        return [*results, Result("page for 256 hosts and a week: loaded and painted", browser.value(_PAINTED), 2, "s")]


def main() -> int:
    """Entry point: 0, 1 if --check and a target is missed, 2 if the benchmark could not run."""
    options = parser(__doc__)
    options.add_argument("--part", choices=("estimate", "page"), help="run only this part")
    options.add_argument("--keep", type=Path, metavar="DIR", help="copy the records and the page to DIR")
    options.add_argument("--setting", type=int, choices=range(len(SETTINGS)), help="of the estimate; otherwise all")
    given = options.parse_args()
    machine = describe()
    print(f"{in_words(machine)}; emulated NICs of {RATE / 1e6:.0f} Mbit/s")
    with tempfile.TemporaryDirectory(prefix="theseus-report-") as name:
        folder = Path(name)
        results = large_page(folder) if given.part != "estimate" else []
        settings = () if given.part == "page" else SETTINGS[2:] if given.quick else SETTINGS
        if settings and given.setting is not None:
            settings = (SETTINGS[given.setting],)
        try:
            errors, runs = estimates(settings, folder) if settings else ([], [])
        except (JobFailed, TestbedError, TimeoutError, ValueError) as error:
            print(error, file=sys.stderr)
            return 2
        if given.keep:
            shutil.copytree(folder, given.keep, dirs_exist_ok=True)
    return finish(given, machine, errors + results, runs=runs)


if __name__ == "__main__":
    sys.exit(main())
