"""LEVELLER and Hermod on their way from the hosts' pulses to the record and the report."""

import msgspec
import pytest

from theseus_common.gain import Gain
from theseus_py.agent.recording.messages import Priority, Process, Pulse
from theseus_py.agent.recording.narrator import Narrator
from theseus_py.agent.recording.priorities import joint_priority
from theseus_py.record import Header, Priorities
from theseus_py.report.data import report_data
from theseus_py.report.page import page_of
from theseus_py.report.reader import read
from theseus_py.report.summary import Summary
from theseus_py.report.text import text_of

EPOCH = 1.8e9
GAIN = Gain(1.2, 1.15, 1.25, 10)
MEMBERS = {"a": "10.0.0.1", "b": "10.0.0.2"}


def narrated(seconds, priority_at, leader_at=lambda second: 0):
    """Returns the lines on priorities of two voters, of which one leads at a time."""
    voters, lines = [Narrator(), Narrator()], []

    def publish(new):
        for line in new:
            lines.append(line)
            for each in voters:
                each.hear(line)

    for second in range(1, seconds + 1):
        for each in voters:
            for rank, host in enumerate(MEMBERS):
                pulse = Pulse(host, processes=(Process(rank, rank, "c"),), priority=priority_at(second, host))
                each.take(host, msgspec.msgpack.decode(msgspec.msgpack.encode(pulse), type=Pulse), second)
            each.name_hosts(MEMBERS)
        leader = leader_at(second)
        made = [each.second(second, EPOCH + second, MEMBERS, 0, n == leader) for n, each in enumerate(voters)]
        publish(made[leader])
    publish(voters[leader].flush())
    return [each for each in lines if isinstance(each, Priorities)]


def summary_of(tmp_path, *lines):
    file = tmp_path / "record.jsonl"
    file.write_bytes(b"".join(msgspec.json.encode(each) + b"\n" for each in (Header(EPOCH, 1, "job", "a"), *lines)))
    return Summary(read(file))


def test_the_lowest_level_of_the_ranked_parts_counts():
    parts = [None, Priority(), Priority(5, 6), Priority(2, 6, True), Priority(hermod_gain=GAIN)]
    assert joint_priority(parts) == Priority(2, 6, True, GAIN)
    assert joint_priority([None]) == Priority()


def test_a_job_without_priorities_has_no_word_of_them(tmp_path):
    assert narrated(30, lambda *_: None) == []
    data = report_data(summary := summary_of(tmp_path))
    assert summary.priorities() == [] and data["leveller"] is data["hermod"] is None


def test_the_time_at_the_top_is_exact_in_few_lines_and_across_leaders():
    def priority_at(second, host):
        return Priority(0 if host == "b" and second % 4 else 5, 6)

    lines = narrated(4000, priority_at, lambda second: second // 1111 % 2)
    assert (lines[-1].ranked_seconds, lines[-1].top_seconds) == (4000, 1000)
    assert len(lines) < 250


def test_a_gain_is_written_at_once_and_outlasts_its_process_and_a_shorter_trial():
    def priority_at(second, host):
        return Priority(hermod=True, hermod_gain={(3, "a"): GAIN, (9, "a"): Gain(2, 1, 4, 2)}.get((second, host)))

    assert narrated(30, priority_at) == [Priorities(EPOCH + 1, hermod=True), Priorities(EPOCH + 3, 0, 0, True, GAIN)]


def test_every_form_of_the_report_shows_both(tmp_path):
    summary = summary_of(tmp_path, Priorities(EPOCH + 100, 80, 20, True, GAIN))
    for shown in ("\n".join(map(str, text_of(summary))), page_of(summary)):
        assert "and the highest in 25 % of that" in shown
        assert (
            "a gain was measured in 10 rounds: the speed is 1.200 times (1.150 to 1.250 with 95 % confidence)" in shown
        )
    data = report_data(summary)
    assert data["leveller"] == {"ranked_seconds": 80, "top_seconds": 20}
    assert data["hermod"] == {"gain": {"ratio": 1.2, "low": 1.15, "high": 1.25, "rounds": 10}}


@pytest.mark.parametrize("absurd", [(10, 11), (-1, -2), (0, 0, True, Gain(-1, 1, 1, 2))])
def test_absurd_totals_are_left_out(tmp_path, absurd):
    summary = summary_of(tmp_path, Priorities(EPOCH + 1, *absurd))
    assert summary.priorities() == [] and "a number is negative" in summary.notes()[0]
