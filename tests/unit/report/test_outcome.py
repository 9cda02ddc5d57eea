"""The report leads with the outcome and with where the time went."""

import pytest
from msgspec.structs import replace
from unit.report.records import BEGIN, opening, samples, slow, summary_of

from theseus_py.finding import Finding
from theseus_py.record import Bandwidth, End, Event, Sample, Traffic
from theseus_py.report.data import report_data
from theseus_py.report.history import History, Run
from theseus_py.report.page import page_of
from theseus_py.report.text import text_of

DIED = Finding("died", "failure", "rank 1 <was> killed", "b", ranks=(1,))
WAIT = Finding("not_entered", "note", "rank 1 has not entered", "b", ranks=(1,))
DOWN = Finding("link_down", "fault", "NIC eth1 of host b is down", "b", "eth1")
START, END = [*opening(), *samples(0, 20)], End(BEGIN + 30)


def found(finding, at=20, what="found"):
    return Event(BEGIN + at, what, finding.text, finding.host, finding=finding)


@pytest.mark.parametrize(
    ("lines", "outcome", "cause"),
    [
        ([], "unfinished", None),
        ([END], "ended", None),
        ([found(WAIT)], "waiting", WAIT),
        ([found(WAIT), found(DIED, 25), END], "failed", DIED),
        ([found(WAIT), replace(END, succeeded=True)], "succeeded", None),
        ([found(DIED), found(DIED, 25, "cleared"), END], "ended", None),
    ],
)
def test_the_outcome_comes_first(tmp_path, lines, outcome, cause):
    summary = summary_of(tmp_path, START + lines)
    assert (report_data(summary)["outcome"], summary.cause) == (outcome, cause)
    assert text_of(summary)[0].plain.endswith(f": {cause.text}." if cause else ".")
    assert "<was>" not in page_of(summary)


def test_counted_steps_replace_the_guesses_before_them(tmp_path):
    guessed = [*opening(), *samples(0, 3, steps=48)]
    assert summary_of(tmp_path, guessed).step_time()[1] == "over 144 steps (a guess from the calls)"
    counted = [replace(each, counted_steps=number) for number, each in enumerate(samples(3, 9), 2)]
    summary = summary_of(tmp_path, [*guessed, *counted, replace(END, counted_steps=8)])
    assert summary.step_time() == ("1 s", "over 8 steps")


def test_time_and_bandwidth(tmp_path):
    traffic = Traffic(BEGIN + 22, (Bandwidth("dp", 4, "AllReduce", 10, 10**9, 2.0),))
    summary = summary_of(tmp_path, [*START, Sample(BEGIN + 22, 2.0, 2.0, 1.0, late=0.75), traffic])
    data = report_data(summary)
    assert data["time"] == {"outside_calls": 0.5, "transfers": 0.125, "late_ranks": 0.375}
    assert data["bandwidth"][0]["bus_bandwidth"] == 0.75e9
    assert "38 % waiting for late ranks" in page_of(summary) and "6 Gbit/s" in page_of(summary)


@pytest.mark.parametrize(
    ("later", "stays"),
    [([], True), (slow(22, 0.1), False), ([found(DOWN, 22)], False), (slow(22, 0.1, "a", "eth0"), True)],
)
def test_a_conclusion_replaces_its_suspicions(tmp_path, later, stays):
    suspicion = Event(BEGIN + 20, "network", "one of these two", suspects=(("a", "eth1"), ("b", "eth1")))
    summary = summary_of(tmp_path, [*START, suspicion, *later, END])
    assert any("one of these" in each.finding for each in summary.repairs) == stays
    assert ("The network was slow" in summary.headline()) == stays


@pytest.mark.parametrize(
    ("lines", "drain"), [([found(DOWN)], ["b"]), ([found(DOWN), found(DOWN, 25, "cleared")], []), ([found(DIED)], [])]
)
def test_only_a_lasting_fault_of_a_part_drains_its_host(tmp_path, lines, drain):
    history = History([Run.of(summary_of(tmp_path, [*START, *lines, END]).record)])
    assert history.hosts_to_drain == drain and len(history.findings) == 1
