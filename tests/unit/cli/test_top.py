"""`theseus top` shows what a status says, and copes with one that says little."""

from __future__ import annotations

import io
from typing import Any

import msgspec
import pytest
from rich.console import Console

from theseus_common.units import format_duration, format_size
from theseus_py.cli import status
from theseus_py.cli.top import Rates, picture
from theseus_py.diagnosis.network import listed_of

STATUS: dict[str, Any] = {
    "job": "train",
    "position": 7,
    "has_quorum": True,
    "host": "a",
    "host_names": {"a": "alpha", "b": "beta"},
    "members": [{"host": "a"}, {"host": "b"}],
    "hosts": [{"name": name, "ranks": 1, "nics": [{"name": "eth0"}, {"name": "eth1"}]} for name in ("alpha", "beta")],
    "events": [{"text": "2026-01-02 03:04:05 UTC: NIC eth1 of host alpha runs at 25% of its speed"}],
    "steps_per_second": 4.0,
    "frozen": None,
    "healing_lost": "",
    "warnings": [],
    "record_problem": "",
    "event_counts": {},
    "findings": [],
    "missing_plans": [],
    "schedules": [],
    "monitor": {
        "map": 3,
        "events": [{"detected": 1_000_000, "planned": 41_000_000, "in_log": 91_000_000, "map": 3}],
        "flows": [["b", 1, 0, 0, 0, 0]],
    },
    "communicators": [],
}


def status_with(**faults: Any) -> dict[str, Any]:
    """As an agent tells what its monitor has found."""
    monitor = STATUS["monitor"] | faults
    return {**STATUS, "monitor": monitor, "findings": msgspec.to_builtins(listed_of(monitor))}


def rank_of(rank: int, **changed: Any) -> dict[str, Any]:
    return {
        "rank": rank, "age": 0.4, "epoch": 2, "installed": 7, "read": 7, "agreements": 31, "next_k": 100,
        "held_back_by": None, "tte": {"samples": 90, "p50": 8.5e-7, "p99": 1.4e-5},
        "resources": {"bytes": 3 << 20, "nodes": 5}, **changed,
    }  # fmt: skip


def communicator_of(*local: dict[str, Any], **changed: Any) -> dict[str, Any]:
    schedule = {
        "collective": "AllReduce", "from_bytes": 1024, "to_bytes": (1 << 20) - 1, "schedule": "even",
        "origin": "context", "may_share": False, "since": 1200,
    }  # fmt: skip
    return {"id": "0123456789" + "a" * 22, "name": "", "ranks": 8, "local": list(local), "schedules": [schedule],
            **changed}  # fmt: skip


def words_of(text: str, start: str) -> list[str]:
    """Return the words of the first row that starts so."""
    row = next(line for line in text.splitlines() if start in line)
    return row.replace("│", " ").split()


def shown(status: dict[str, Any], rates: Rates) -> str:
    console = Console(width=200, record=True, file=io.StringIO())
    console.print(picture(status, rates))
    return console.export_text()


def test_it_shows_health_flows_and_events() -> None:
    rates = Rates()
    rates.take(STATUS)
    later = {**STATUS, "monitor": {**STATUS["monitor"], "flows": [["b", 1, 5_000_000, 1_000_000_000, 0, 0]]}}
    later["monitor"]["slow"] = [{"host": "a", "host_name": "alpha", "nic": "eth1", "health": 0.25, "avoidable": True}]
    text = shown(later, rates)
    assert words_of(text, "│ alpha") == ["alpha", "eth0", "████████", "1.00", "eth1", "██······", "0.25"]
    assert words_of(text, "MB/s")[0] == "beta"
    assert "03:04:05 UTC: NIC eth1 of host alpha" in text
    assert "healing map 3" in text
    assert "5.0 MB/s" in text
    assert "planned within 40 ms, in the log 50 ms later" in text


def test_slow_nics_are_named_and_so_is_one_that_no_plan_can_avoid() -> None:
    slow = [
        {"host": "a", "host_name": "alpha", "nic": "eth0", "health": 0.25, "avoidable": False},
        {"host": "b", "host_name": "beta", "nic": "eth3", "health": 0.5, "avoidable": True, "healed": True},
    ]
    lines = shown(status_with(slow=slow), Rates()).splitlines()
    first, second = (line for line in lines if "fault: NIC" in line)
    assert "eth0 of alpha runs at 25%" in first and "no plan can avoid it" in first
    assert "eth3 of beta runs at 50%" in second and "healed" in second and "healed" not in first


def test_a_slow_direction_and_a_slow_path_are_shown() -> None:
    slow = [{"host_name": "a", "nic": "eth0", "health": 0.5, "avoidable": True, "direction": "receive"}]
    ends = [{"host": host, "host_name": host, "nic": "eth1", "address": "eth1", "id": 1} for host in "ab"]
    causes = [{"kind": "path", "health": 0.2, "nics": ends, "sides": [], "open": False, "avoidable": True}]
    text = shown(status_with(slow=slow, causes=causes), Rates())
    assert "eth0 of a receives at 50%" in text
    assert "the path from eth1 of host a to eth1 of host b carries 20%" in text


def test_a_job_without_monitor_or_map_is_shown_too() -> None:
    text = shown({**STATUS, "monitor": None, "attributes": [], "has_quorum": False}, Rates())
    assert "no quorum" in text
    assert "normal schedules" in text


def test_it_shows_what_the_ranks_say_of_their_communicators() -> None:
    """A row a communicator and a row a schedule; ranks that differ show as a range, costs of the slowest."""
    ranks = rank_of(0), rank_of(1, agreements=30, tte={"samples": 5, "p50": 9e-7, "p99": 2.5e-3})
    text = shown({**STATUS, "communicators": [communicator_of(*ranks)]}, Rates())
    row = " ".join(words_of(text, "2 of 8"))
    assert row == "01234567 2 of 8 2 7 of 7 30 to 31 100 900 ns, 2.5 ms 6 MB, 10 nodes"
    assert " ".join(words_of(text, "AllReduce")) == "01234567 AllReduce 1 KB to 1 MB even context 1200"


def test_ranks_that_are_silent_or_hold_others_back_are_named() -> None:
    ranks = rank_of(0, age=30.0), rank_of(1, held_back_by=6), rank_of(2, tte={"samples": 0, "p50": 0.0, "p99": 0.0})
    text = shown({**STATUS, "communicators": [communicator_of(*ranks, name="[bold]dp", schedules=[])]}, Rates())
    assert "[bold]dp: silent: rank 0" in text
    assert "[bold]dp: the newest context waits for rank 6" in text
    assert "schedules in use" not in text


def test_a_rank_without_samples_shows_no_time() -> None:
    rank = rank_of(0, tte={"samples": 0, "p50": 0.0, "p99": 0.0})
    text = shown({**STATUS, "communicators": [communicator_of(rank)]}, Rates())
    assert " ".join(words_of(text, "1 of 8")).endswith("100 -, - 3 MB, 5 nodes")


def test_status_shows_the_same(capsys: pytest.CaptureFixture[str]) -> None:
    found = {
        **STATUS, "host": "a", "leader": "a", "log_id": 1, "readable": 7, "ranks": [1], "pid": 2, "frozen": None,
        "missing_plans": [], "communicators": [communicator_of(rank_of(0))],
    }  # fmt: skip
    status.show(found, with_log=False, everything=True)
    text = " ".join(capsys.readouterr().out.split())
    assert "communicators of this host's ranks" in text
    assert "schedules in use" in text and "AllReduce" in text


def test_the_status_of_a_large_job_in_trouble_fits_a_screen_and_begins_with_that(capsys) -> None:
    slow = [{"host_name": f"node{n}", "nic": "eth0", "health": 0.25, "avoidable": True} for n in range(64)]
    found = {
        **status_with(slow=slow), "leader": "b", "log_id": 1, "readable": 7, "ranks": [1], "pid": 2,
        "events": STATUS["events"] * 16, "communicators": [communicator_of(rank_of(0))] * 50,
        "record": "/r/train.jsonl",
    }  # fmt: skip
    status.show(found, with_log=True)
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "job train on host alpha: needs attention" and "fault: NIC eth0 of node0" in lines[1]
    assert sum(1 + (len(line) - 1) // 80 for line in lines) <= 24
    assert all(
        any(part in line for line in lines)
        for part in ("56 more", "leader is on host beta", "250 ms a step", "/r/train")
    )


def test_sizes_and_times_as_people_write_them() -> None:
    assert [format_size(size) for size in (1, 1023, 1024, 1536, 1 << 20, 3 << 30)] == [
        "1 B", "1023 B", "1 KB", "1.5 KB", "1 MB", "3 GB"
    ]  # fmt: skip
    assert [format_duration(each) for each in (8.5e-7, 3.21e-6, 0.014, 2.5)] == ["850 ns", "3.21 us", "14 ms", "2.5 s"]
