"""`theseus perf` and benchmarks/gpu_check.py on GPUs: the whole CUDA path."""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from gpu_machine.system import EMULATED, gpu_settings, system_gpus

from theseus_py.perf.collectives import COLLECTIVES
from theseus_py.perf.values import ELEMENT_TYPES, Problem

pytest.importorskip("theseus_py._core", reason="the native library is not built: run make build")

ROOT = Path(__file__).resolve().parents[3]


def run(command: list[str], **more: str) -> subprocess.CompletedProcess[str]:
    """Run Python, by default on emulated GPUs."""
    inherited = {name: value for name, value in os.environ.items() if name not in ("RANK", "WORLD_SIZE")}
    path = os.pathsep.join([str(ROOT), *sys.path])
    settings = {**EMULATED, "COLUMNS": "200", **more}
    return subprocess.run(
        [sys.executable, *command],
        env={**inherited, "PYTHONPATH": path, **settings},
        capture_output=True,
        text=True,
        timeout=280,
        cwd=ROOT,
        check=False,
    )


def perf(line: str, file: Path, **more: str) -> dict[str, list[dict[str, object]]]:
    """Run the command; check that all results were right; return its devices and rows."""
    code = "from theseus_py.cli import main; main()"
    done = run(["-c", code, "perf", *line.split(), "-n", "2", "-w", "1", "-J", str(file)], **more)
    assert done.returncode == 0, done.stderr
    assert "Out of bounds values : 0 OK" in done.stdout
    report = json.loads(file.read_text())
    return {"devices": report["config"]["devices"], "rows": report["results"]}


@pytest.mark.slow
def test_ranks_as_processes(tmp_path: Path) -> None:
    """A process a rank, a GPU each, memory passed between them; the table says what they ran on."""
    found = perf("all_reduce -g 2 -b 8 -e 4K -f 512", tmp_path / "x.json", **gpu_settings(2))
    assert [row["size"] for row in found["rows"]] == [8, 4096]
    assert [each["device"] for each in found["devices"]] == [0, 1]
    assert all(str(each["device_hex"]).startswith("emu:") == (system_gpus() < 2) for each in found["devices"])
    assert "host memory" not in {each["device_info"] for each in found["devices"]}


@pytest.mark.slow
def test_ranks_as_threads(tmp_path: Path) -> None:
    """One process, ranks as threads; in processes of several threads each, ranks count on."""
    found = perf("all_gather -g 2 -t 3 -b 1K -e 1K -o sum", tmp_path / "x.json", **gpu_settings(4))
    assert [each["rank"] for each in found["devices"]] == [0, 1, 2, 3, 4, 5]
    assert len({each["pid"] for each in found["devices"]}) == 2
    gpus = max(system_gpus(), 4)  # the emulator shows four
    assert [each["device"] for each in found["devices"]] == [rank % gpus for rank in range(6)]


def test_ranks_of_one_process_share_a_gpu(tmp_path: Path) -> None:
    """None waits for another but in a collective: giving memory back would, as kernels wait for their peers."""
    found = perf("all_reduce -t 3 -b 8 -e 2K -f 16", tmp_path / "x.json", THESEUS_EMU_DEVICES="1")
    assert [each["device"] for each in found["devices"]] == [0, 0, 0]


TRACED = """
import time
import numpy as np
from theseus_py.check.gpu.behaviour import held
from theseus_py import device, init_all

(communicator,) = init_all(1, [0])
stream, data = device.Stream(0), device.from_numpy(np.ones(100, np.float32), 0)
communicator.all_reduce(data, stream=stream)
stream.synchronize()
with held(device.driver(), stream.handle):
    communicator.all_reduce(data, stream=stream)
    communicator.all_reduce(data[:10], stream=stream)
    time.sleep(0.01)
    print(time.monotonic_ns() / 1000)
stream.synchronize()
communicator.destroy()
"""


def test_the_trace_shows_when_requests_ran(tmp_path: Path) -> None:
    """In order and on the host's clock; those that their stream held up, after that and not at their call."""
    done = run(["-c", TRACED], **gpu_settings(1), THESEUS_TRACE=str(tmp_path / "trace.json"))
    assert done.returncode == 0, done.stderr
    bars = [event for event in json.loads((tmp_path / "trace.json").read_text())["traceEvents"] if event["ph"] == "X"]
    assert [(bar["args"]["request"], bar["args"]["bytes"]) for bar in bars] == [(1, 400), (2, 400), (3, 40)]
    assert bars[0]["ts"] < bars[1]["ts"] < bars[2]["ts"]
    assert bars[1]["ts"] > float(done.stdout)


CHECK = str(ROOT / "benchmarks" / "gpu_check.py")


def test_parts_leave_no_check_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The list of parts, which loads nothing, names all that the modules have."""
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.gpu.contract import SUITES
    from theseus_py.check.gpu import behaviour, parts

    sources = "".join(file.read_text() for file in (ROOT / "tests/unit/drivers").glob("*.cc"))
    assert set(SUITES.values()) == set(re.findall(r'ON_DRIVERS\((\w+),.*"real"', sources))
    assert len(behaviour.CHECKS) == parts.BEHAVIOURS
    assert set(parts.COLLECTIVES) == set(COLLECTIVES) - {"barrier"}
    several = [part.name for part in parts.parts_of(parts.Plan(emulated=False, quick=False, gpus=8))]
    assert several.count("8 GPUs") == len(parts.COLLECTIVES)


@pytest.mark.slow
def test_the_strict_emulator_behaves_as_the_thorough_check_demands() -> None:
    done = run([CHECK, "--check", "--parts", "behaviour"])
    assert done.returncode == 0 and "5 ok, 0 failed" in done.stdout, done.stdout + done.stderr


def test_drawn_calls_are_right_on_every_way() -> None:
    done = run([CHECK, "--check", "--parts", "drawn"])
    assert done.returncode == 0 and "4 ok, 0 failed" in done.stdout, done.stdout + done.stderr


_SPOILT = """
from theseus_py.check.gpu import drawn, world
call = world.OurWorld.call
def spoilt(self, case, rank, send, receive):
    call(self, case, rank, send + 4 * (rank == 1), receive)
world.OurWorld.call = spoilt
print(*(row.note for row in drawn.run("", ["all_gather"], 2, 1024, 1)))
"""


def test_drawn_calls_name_a_wrong_result() -> None:
    done = run(["-c", _SPOILT])
    assert "has a wrong element in call 1," in done.stdout, done.stdout + done.stderr


def test_gpu_check_prints_and_writes_its_table(tmp_path: Path) -> None:
    """The parts that need no kernels, as the whole script runs them."""
    parts = ["contract: devices", "contract: memory", "contract: ipc", "contract: streams", "contract: graphs"]
    out, data = tmp_path / "table.md", tmp_path / "x.json"
    done = run([CHECK, "--quick", "--check", "--parts", *parts, "--out", str(out), "--json", str(data)])
    assert done.returncode == 0, done.stdout + done.stderr
    rows = json.loads(data.read_text())["rows"]
    assert {row["part"] for row in rows} == set(parts)
    assert all(row["verdict"] == "ok" for row in rows), rows
    assert out.read_text().count("\n| contract: ") == len(rows)
    assert "Emulated on the processor" in out.read_text()


@pytest.mark.parametrize(
    ("script", "verdicts"),
    [
        ("echo '[       OK ] Drivers/S.A/real (1 ms)'; kill -SEGV $$", ["ok", "failed"]),
        ("echo '[  FAILED  ] Drivers/S.A/real, where GetParam() = x (1 ms)'; exit 1", ["failed"]),
        ("echo '[  SKIPPED ] Drivers/S.A/real (0 ms)'", ["left out"]),
        ("echo '[  PASSED  ] 0 tests.'", ["failed"]),
        (None, ["failed"]),
    ],
    ids=["crash", "failure", "skip", "no tests", "not built"],
)
def test_contract_tests_that_do_not_pass_are_reported(script: str | None, verdicts: list[str], tmp_path: Path) -> None:
    from benchmarks.gpu.contract import run_suite

    program = tmp_path / "test_drivers"
    if script is not None:
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o700)
    assert [row.verdict for row in run_suite("part", str(program), "S", "real")] == verdicts


def test_gpu_check_without_a_gpu_says_one_sentence() -> None:
    """Exit status 0, so that `make bench` goes on; 1 with --check."""
    if system_gpus():
        pytest.skip("this machine has a GPU: set CUDA_VISIBLE_DEVICES= to hide it")
    done = run([CHECK], THESEUS_DEVICE="")
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("No GPU to check: ") and done.stdout.count("\n") == 1
    assert run([CHECK, "--check"], THESEUS_DEVICE="").returncode == 1


def write_part(folder: Path, body: str) -> None:
    text = "import os, signal, time\nfrom theseus_py.check.row import Row\n\n\ndef rows():\n"
    (folder / "a_part.py").write_text(text + "".join(f"    {line}\n" for line in body.splitlines()))


@pytest.mark.parametrize(
    ("body", "said"),
    [
        ("yield Row('a', 'first')\ntime.sleep(60)", "killed after 2 s after 1 rows"),
        ("yield Row('a', 'first')\nos.kill(os.getpid(), signal.SIGSEGV)", "ended by SIGSEGV after 1 rows"),
        ("yield Row('a', 'first')\nraise ValueError('spoilt')", "ValueError: spoilt"),
    ],
)
def test_a_part_that_fails_costs_a_row(body: str, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A hang, a crash, an exception: what came before stays, one row says what happened, and the next part runs."""
    monkeypatch.syspath_prepend(str(ROOT))
    from theseus_py.check.row import BAD, GOOD, Row
    from theseus_py.check.runner import Part, run_parts

    write_part(tmp_path, body)
    seconds = 2.0 if "sleep" in body else 60.0
    monkeypatch.syspath_prepend(str(tmp_path))
    part = Part("a", "a_part", "rows", seconds)
    rows: list[Row] = []
    run_parts([part, part], 200.0, rows.append, lambda part, number: None)
    if seconds > 2:  # where Python takes longer to start, the first row does not come
        assert [row.verdict for row in rows] == [GOOD, BAD] * 2
        assert all(said in row.note for row in rows[1::2]), rows
    else:
        bad = [row for row in rows if row.verdict == BAD]
        assert len(bad) == 2 and all("killed after 2 s" in row.note for row in bad), rows


@pytest.mark.parametrize("collective", sorted(set(COLLECTIVES) - {"barrier"}))
def test_a_window_of_the_expected_result_is_a_slice_of_the_whole(collective: str) -> None:
    """gpu_check compares large buffers in windows, which may span the blocks of several ranks."""
    ranks, share = 3, 40
    problem = Problem(COLLECTIVES[collective], ELEMENT_TYPES["float"], "sum", ranks, 1, ranks * share)
    for rank in range(ranks):
        if (whole := problem.expected(rank)) is None:
            assert problem.expected(rank, 1, 2) is None
            continue
        for start, end in itertools.combinations(range(0, len(whole.values) + 1, 5), 2):
            assert np.array_equal(problem.expected(rank, start, end - start).values, whole.values[start:end])
