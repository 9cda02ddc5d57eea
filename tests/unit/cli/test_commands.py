"""The commands as a user meets them: right answers, and one helpful sentence with exit code 2 for bad values."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import theseus_py
from theseus_py.cli import main
from theseus_py.cli.names import collective_of
from theseus_py.cli.run import job_settings, plugin_settings, shell_line
from theseus_py.perf.launcher import JsonFile


def theseus(line: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs the command in a process of its own, as a user does."""
    code = "from theseus_py.cli import main; main()"
    variables = {name: value for name, value in os.environ.items() if name not in ("RANK", "WORLD_SIZE")}
    return subprocess.run(
        [sys.executable, "-c", code, *shlex.split(line)],
        capture_output=True,
        text=True,
        timeout=250,
        env={**variables, "COLUMNS": "200", **environment},
        cwd=Path(theseus_py.__path__[0]).parent,  # `python -c` looks there first
        check=False,
    )


@pytest.fixture(scope="module")
def native() -> None:
    pytest.importorskip("theseus_py._core", reason="the native library is not built: run make build")


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("perf allreduc", "did you mean AllReduce?"),
        ("perf all_reduce -b 8X", "invalid size '8X'"),
        ("perf all_reduce -b 1M -e 1K", "-e 1024"),
        ("perf all_reduce -d fp32", "unknown data type 'fp32'"),
        ("perf all_reduce -o mean", "unknown operation 'mean'"),
        ("perf all_reduce -n 0", "(-n) must be at least 1"),
        ("perf all_reduce -n many", "--iters"),
        ("perf all_reduce --ranks 0", "ranks must be between 1 and 1024"),
        ("perf all_reduce --ranks 2 --hosts 3", "3 hosts"),
        ("perf broadcast -r 2", "root 2"),
        ("perf broadcast -r first", "invalid root 'first'"),
        ("perf all_reduce -J no/such/folder/x.json", "no/such/folder/x.json"),
        ("perf", "collective"),
        ("perf all_reduce --bogus", "--bogus"),
        ("explain sum", "unknown collective 'sum'"),
        ("explain all_reduce --bytes x", "invalid size 'x'"),
        ("explain all_reduce --ranks 2 --hosts 9", "9 hosts"),
        ("explain all_reduce --gpu h1000", "no model of 'h1000'"),
        ("demo --out /proc/nowhere", "/proc/nowhere"),
        ("nonsense", "nonsense"),
    ],
)
def test_bad_values_get_a_one_line_error(
    arguments: str, said: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Exit code 2, one line on standard error that names the value, nothing on standard output, no traceback."""
    for name in ("RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(SystemExit) as exit_info:
        main(arguments.split())
    captured = capsys.readouterr()
    assert exit_info.value.code == 2
    assert said in captured.err
    assert captured.err.startswith("theseus: ")
    assert captured.err.count("\n") == 1
    assert captured.out == ""


def test_json_files_are_not_overwritten(tmp_path: Path) -> None:
    """A second run with the same -J writes beside the first; a failed run leaves nothing."""
    first = JsonFile.create(str(tmp_path / "x.json"))
    first.write("{}")
    second = JsonFile.create(str(tmp_path / "x.json"))
    second.write("[]")
    third = JsonFile.create(str(tmp_path / "x.json"))
    third.discard()
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"x.json": "{}\n", "x.json.0": "[]\n"}


def test_collectives_by_their_many_names() -> None:
    for text in ("all_reduce", "AllReduce", "all-reduce", "all_reduce_perf", "allreduce"):
        assert collective_of(text) == "all_reduce"
    assert collective_of("all_to_all") == "alltoall"


def test_run_keeps_the_job_and_the_agent() -> None:
    before = {"THESEUS_JOB_ID": "night", "THESEUS_AGENT": "off"}
    after = before | job_settings(before, None)
    assert "theseus_py.agent" in after.pop("THESEUS_DEFAULT_AGENT")
    assert after == before
    assert "THESEUS_AGENT" not in job_settings({}, None), "a settings file may switch the agent off"
    assert job_settings({}, "mine")["THESEUS_JOB_ID"] == "mine"
    assert job_settings({}, None)["THESEUS_JOB_ID"] != job_settings({}, None)["THESEUS_JOB_ID"]


def test_ranks_that_each_start_by_run_get_one_name() -> None:
    """As under `srun theseus run -- PROGRAM`: ranks with different names would refuse each other."""

    def name(**environment: str) -> str | None:
        return job_settings(environment, None).get("THESEUS_JOB_ID")

    first, second, other = (
        name(SLURM_PROCID=rank, SLURM_NTASKS="2", SLURM_JOB_ID=job)
        for rank, job in (("0", "7"), ("1", "7"), ("0", "8"))
    )
    assert first == second != other
    assert name(NCCL_COMM_ID="host:1") is name(RANK="1", WORLD_SIZE="2") is None


def test_the_line_of_a_dry_run_is_the_command_to_a_shell() -> None:
    words = ["printf", "%s|", "two words", "[/x]", "$HOME", "it's", ""]
    line = shell_line({"NAME": "a b"}, ["sh", "-c", 'printf "$NAME|"; exec "$@"', "sh", *words])
    assert subprocess.check_output(["sh", "-c", line], text=True) == "a b|two words|[/x]|$HOME|it's||"


def test_run_says_what_is_missing() -> None:
    """Exit codes as a shell's: 127 for a program that does not exist."""
    done = theseus("run -- no-such-program")
    assert done.returncode == 127
    assert "no-such-program" in done.stderr


@pytest.mark.usefixtures("native")
def test_run_preloads_our_library() -> None:
    """The program finds our ncclGetVersion without linking anything, and keeps its own exit code and options."""
    code = (
        "import ctypes, sys; version = ctypes.c_int(); ctypes.CDLL(None).ncclGetVersion(ctypes.byref(version));"
        "print(version.value, sys.argv[1:]); sys.exit(7)"
    )
    done = theseus(f"run --job unit -- {sys.executable} -c '{code}' --version")
    assert done.returncode == 7, done.stderr
    version, _, rest = done.stdout.partition(" ")
    assert int(version) > 22000
    assert rest.strip() == "['--version']"


@pytest.mark.usefixtures("native")
@pytest.mark.parametrize("flag", ["--net-plugin", ""])
def test_run_lets_nccl_find_the_net_plugin(flag: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user's plugin is passed on. Only without the flag is NCCL itself replaced."""
    monkeypatch.setenv("NCCL_NET_PLUGIN", "another" if flag else "theseus")
    code = (
        'import ctypes, os; name = os.environ["NCCL_NET_PLUGIN"];'
        'ctypes.CDLL(name if "/" in name else f"libnccl-net-{name}.so").ncclNetPlugin_v8;'
        'print(hasattr(ctypes.CDLL(None), "ncclGetVersion"), *map(os.getenv, ["THESEUS_NET_PLUGIN_NEXT", "NCCL_NET"]))'
    )
    done = theseus(f"run {flag} -- {sys.executable} -c '{code}'")
    assert done.stdout.strip() == ("False another None" if flag else "True None None"), done.stderr


@pytest.mark.usefixtures("native")
@pytest.mark.parametrize(
    ("version", "network", "preloads"),
    [(None, "", True), ((2, 20, 5), "", True), ((2, 21, 5), "", False), ((2, 21, 5), "Theseus", True)],
)
def test_run_preloads_the_net_plugin_if_nccl_may_take_no_path(
    version: tuple | None, network: str, preloads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("theseus_py.cli.run.real_nccl", lambda: version and ("libnccl.so.2", version))
    changes = plugin_settings({"NCCL_NET": network}, "job")
    assert ("LD_PRELOAD" in changes, changes["NCCL_NET_PLUGIN"] == "theseus") == (preloads, preloads)
    assert changes["NCCL_NET_PLUGIN_REF_COUNT"] == "1"


@pytest.mark.usefixtures("native")
@pytest.mark.parametrize("collective", ["all_reduce", "reduce_scatter", "alltoall", "sendrecv", "gather", "barrier"])
@pytest.mark.sample(2)
@pytest.mark.slow
def test_perf_starts_its_ranks_and_checks_data(collective: str, tmp_path: Path) -> None:
    """3 ranks, odd sizes: nccl-tests' table with no wrong element, and the same numbers in the JSON."""
    file = tmp_path / "out.json"
    done = theseus(f"perf {collective} --ranks 3 -b 12 -e 12000 -f 10 -n 2 -w 1 -J {file}")
    assert done.returncode == 0, done.stderr
    assert "# Out of bounds values : 0 OK" in done.stdout
    rows = [line.split() for line in done.stdout.splitlines() if line and not line.startswith("#")]
    data = json.loads(file.read_text())
    assert len(rows) == len(data["results"]) == (1 if collective == "barrier" else 4)
    assert all(len(row) == 13 for row in rows)
    assert [row[0] for row in rows] == [str(result["size"]) for result in data["results"]]
    assert len({device["pid"] for device in data["config"]["devices"]}) == 3


@pytest.mark.usefixtures("native")
@pytest.mark.slow
def test_perf_on_virtual_hosts_with_every_type() -> None:
    """Two hosts of two ranks over TCP: every element type is reduced right."""
    done = theseus("perf all_reduce --ranks 4 --hosts 2 --rails 2 -b 4K -e 4K -d all -n 1 -w 0")
    assert done.returncode == 0, done.stderr
    rows = [line.split() for line in done.stdout.splitlines() if line and not line.startswith("#")]
    assert len({row[2] for row in rows}) == 12
    assert {row[8] for row in rows} == {row[12] for row in rows} == {"0"}
    assert "host0" in done.stdout
    assert "host1" in done.stdout


@pytest.mark.usefixtures("native")
@pytest.mark.slow
def test_perf_as_a_rank_of_a_launcher() -> None:
    """With RANK and WORLD_SIZE set it starts nothing: one process is the only rank; --ranks is refused."""
    launched = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29555"}
    done = theseus("perf all_reduce -b 8 -e 8 -n 1", **launched)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("#  Rank") == 1
    refused = theseus("perf all_reduce --ranks 2 -b 8 -e 8", **launched)
    assert refused.returncode == 2
    assert "torchrun" in refused.stderr


@pytest.mark.usefixtures("native")
def test_env_shows_values_and_where_they_come_from() -> None:
    done = theseus("env --changed", THESEUS_SLOTS="16")
    assert done.returncode == 0, done.stderr
    line = next(line for line in done.stdout.splitlines() if "THESEUS_SLOTS" in line)
    assert "16" in line
    assert "environment" in line
    assert "NCCL_DEBUG_FILE" not in done.stdout


@pytest.mark.usefixtures("native")
def test_env_writes_the_page() -> None:
    """One row of Markdown for every setting."""
    done = theseus("env --markdown")
    assert done.stdout.startswith("# Settings")
    assert "| `THESEUS_TIMEOUT` | `0` |" in done.stdout


@pytest.mark.usefixtures("native")
def test_info_names_the_libraries_and_the_coverage() -> None:
    done = theseus("info")
    assert done.returncode == 0, done.stderr
    assert "libnccl.so.2" in done.stdout
    assert "native" in done.stdout
    assert "host memory" in done.stdout


@pytest.mark.usefixtures("native")
def test_explain_reads_the_settings_file_as_a_job_does(tmp_path: Path) -> None:
    (tmp_path / "nccl.conf").write_text("NCCL_ALGO=ring\n")
    line = "explain all_reduce --bytes 8 --ranks 4"
    assert "chosen: ring" not in theseus(line).stdout
    assert "chosen: ring" in theseus(line, NCCL_CONF_FILE=str(tmp_path / "nccl.conf")).stdout


def test_help_shows_four_commands_and_six_settings_first() -> None:
    first, _, rest = theseus("--help", COLUMNS="200").stdout.partition("More commands")
    assert all(f" {name} " in first for name in ("run", "status", "diagnose", "perf", "THESEUS_NICS,"))
    assert " testbed " in rest and " testbed " not in first


@pytest.mark.usefixtures("native")
@pytest.mark.slow
def test_explain_names_the_choice_and_the_others() -> None:
    """What was chosen is usable and has the lowest predicted time; --algo changes it, and a wrong name is refused."""
    done = theseus("explain all_reduce --bytes 64M --ranks 4 --hosts 2 --rails 2")
    assert done.returncode == 0, done.stderr
    assert "chosen: " in done.stdout
    assert "ring" in done.stdout
    forced = theseus("explain all_reduce --bytes 8 --ranks 4 --algo ring")
    assert "chosen: ring" in forced.stdout
    assert "chosen: multilevel" in theseus("explain all_reduce --bytes 1G --ranks 2048 --hosts 256 --rails 8").stdout
    on_gpus = theseus("explain all_reduce --bytes 1G --ranks 8 --gpu h100").stdout
    assert all(words in on_gpus for words in ("modelled", "chosen: direct", "thread blocks: 24")), on_gpus
    wrong = theseus("explain all_reduce --algo rong")
    assert wrong.returncode == 2
    assert "rong" in wrong.stderr


@pytest.mark.slow
def test_perf_warns_of_a_bad_setting_once() -> None:
    done = theseus("perf all_reduce -b 8 -e 8", THESEUS_NET="roce")
    assert done.returncode == 0
    assert done.stderr.count("THESEUS_NET=roce is none of") == 1
