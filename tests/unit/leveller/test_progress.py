"""Progress rates, ideal times, profiles and marks are what their words say."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from leveller.core.ideal import IdealTime
from leveller.core.marking import Marking
from leveller.core.profiling import Profiler
from leveller.core.rate import Progress
from leveller.core.slack import slackened


def stepped(progress: Progress, durations, now: float = 0.0) -> float:
    for each in durations:
        now += each
        progress.record(1, now)
    return now


class TestProgress:
    """R."""

    def test_is_iterations_over_those_alone(self) -> None:
        """Equation 1: 6 iterations of ideally 2 s in 16 s. What came before the first one seen does not count."""
        progress = Progress(2.0)
        progress.begin(100.0)
        assert progress.rate(stepped(progress, [16 / 6] * 6, 100.0)) == pytest.approx(0.75)

    def test_is_unknown_until_there_is_an_ideal_time(self) -> None:
        """The steps until then are credited afterwards."""
        progress = Progress(window=math.inf)
        assert progress.rate(5.0) is None
        assert progress.rate(stepped(progress, [5.0, 5.0])) is None
        progress.set_first(10.0, is_first=True)
        assert progress.rate(stepped(progress, [2.5, 2.5], 10.0)) == pytest.approx(10 / 15)

    def test_a_window_forgets(self) -> None:
        """Of 100 starved seconds little is left 60 s later, where R over the whole life still shows them."""
        whole, windowed = Progress(1.0, math.inf), Progress(1.0, 10.0)
        for each in (whole, windowed):
            stepped(each, [101.0] + [1.0] * 59)
        assert windowed.rate(160.0) > 0.95
        assert whole.rate(160.0) == pytest.approx(60 / 160)

    def test_a_late_step_lowers_it_unless_the_job_is_first(self) -> None:
        starved, saving = Progress(1.0, math.inf), Progress(1.0, math.inf)
        for each in (starved, saving):
            stepped(each, [2.0] * 10)
            assert (each.is_overdue(22.0), each.is_overdue(23.0)) == (False, True)
        saving.set_first(23.0, is_first=True)
        assert starved.rate(55.0) == pytest.approx(11 / 55)
        assert (saving.rate(55.0), saving.is_overdue(55.0)) == (pytest.approx(0.5), False)
        saving.record(1, 60.0)
        assert saving.rate(60.0) == pytest.approx((10 + 39) / 60), "the checkpoint is no loss, but the usual wait is"

    def test_a_job_that_was_alone_does_not_owe_a_new_one_its_whole_past(self) -> None:
        progress = Progress(1.0)
        now = stepped(progress, [1.0] * 100)
        progress.meet_new_job()
        assert progress.rate(stepped(progress, [2.0] * 4, now)) < 0.6

    def test_the_steps_of_a_disturbed_start_are_soon_forgotten(self) -> None:
        progress = Progress()
        progress.set_first(0.0, is_first=True)
        progress.set_first(now := stepped(progress, [5.0] * 3), is_first=False)
        assert progress.rate(stepped(progress, [5.0] * 9 + [2.0] * 18, now)) > 0.9


def ideal_of(alone=(), hindered=(), given=None) -> IdealTime:
    ideal = IdealTime(given)
    for each in (*alone, *hindered):
        ideal.record(each, 1, is_unhindered=ideal.measured < len(alone))
    return ideal


class TestIdealTime:
    """The time of an iteration alone."""

    def test_leaves_out_the_unusual(self) -> None:
        """Warming up, evaluations and checkpoints are no iterations as others."""
        assert ideal_of([30.0, 1.0, 1.0, 1.1, 12.0, 1.0, 1.05]).value == pytest.approx(1.05)
        assert ideal_of([1.0, 5.0]).value == 1.0

    def test_lengths_that_take_turns_count_alike(self) -> None:
        """As those of a job whose last packets are still under way while it computes."""
        assert ideal_of([1.1, 1.3] * 3).value == pytest.approx(1.2)

    def test_a_log_with_a_line_every_tenth_iteration_says_as_much(self) -> None:
        ideal = IdealTime()
        ideal.record(5.0, 10, is_unhindered=True)
        assert (ideal.value, ideal.measured) == (0.5, 10)

    def test_only_steps_that_nobody_delays_measure_it(self) -> None:
        assert ideal_of(hindered=[1.0] * 9).value is None
        assert ideal_of([1.0] * 3, [2.0] * 9).value == 1.0
        assert ideal_of(hindered=[1.0] * 9, given=3.0).value == 3.0

    def test_faster_steps_disprove_it(self) -> None:
        ideal = ideal_of([1.04] * 5, [0.6] * 4)
        assert (ideal.value, ideal.is_due) == (pytest.approx(0.6), True)

    def test_is_checked_ever_more_rarely(self) -> None:
        ideal, gaps = ideal_of([1.0] * 3), []
        for _ in range(8):
            gaps.append(0)
            while not ideal.is_due:
                ideal.record(1.5, 1, is_unhindered=False)
                gaps[-1] += 1
            ideal.record(1.0, 1, is_unhindered=True)
        assert gaps == sorted(gaps) and (gaps[0], gaps[-1]) == (8, 30)
        ideal.record(2.0, 1, is_unhindered=True)
        assert ideal.is_due, "a step that disagrees calls for more"


class TestProfiler:
    """Who runs alone at the top."""

    def test_new_jobs_take_turns_where_they_meet(self) -> None:
        """A and b share a link, c shares none."""
        profiler = Profiler(iterations=2, interval=1000.0)
        meets = {"a": ["b"], "b": ["a"], "c": []}
        assert profiler.update(0.0, {"a": 0, "b": 0, "c": 0}, [], meets) == {"a", "c"}
        assert profiler.update(1.0, {"a": 1, "b": 1, "c": 1}, [], meets) == {"a", "c"}
        assert profiler.update(2.0, {"a": 2, "b": 1, "c": 3}, [], meets) == {"b"}
        assert profiler.update(2.5, {"a": 2, "b": 3, "c": 3}, [], meets) == {"b"}, "one stride may have begun before"
        assert profiler.update(3.0, {"a": 3, "b": 4, "c": 4}, [], meets) == frozenset()

    def test_comes_again_after_a_random_while(self) -> None:
        """Between half and one and a half intervals, not always the same."""
        again = []
        for seed in range(20):
            profiler = Profiler(iterations=2, interval=100.0, seed=seed)
            profiler.update(0.0, {"a": 0}, [], {})
            profiler.update(0.5, {"a": 1}, [], {})
            profiler.update(1.0, {"a": 2}, [], {})
            again.append(next(now for now in range(1, 400) if profiler.update(float(now), {"a": 2}, [], {})))
        assert 51 <= min(again) < 75 and 125 < max(again) <= 152

    def test_a_job_without_progress_loses_its_profiling_slot(self) -> None:
        """A job that hangs does not hold up those it meets."""
        profiler = Profiler(iterations=2, limit=10.0)
        meets = {"a": ["b"], "b": ["a"]}
        assert profiler.update(0.0, {"a": 0, "b": 0}, [], meets) == {"a"}
        assert profiler.update(10.0, {"a": 0, "b": 5}, [], meets) == {"b"}

    def test_a_job_gets_a_profile_for_as_long_as_it_asks(self) -> None:
        profiler = Profiler()
        asks = [(10, []), (11, ["a"]), (12, ["a"]), (13, []), (14, ["a"]), (18, ["a"])]
        told = [bool(profiler.update(step, {"a": step}, ["a"], {}, asking)) for step, asking in asks]
        assert told == [False, True, True, False, False, True]

    def test_a_job_with_long_steps_gets_longer_the_next_time(self) -> None:
        profiler = Profiler(iterations=2, limit=10.0)
        profiled = [now for now in range(200) if profiler.update(now, {"a": 1 + now // 25}, [], {})]
        assert profiled[-1] < 199 and set(range(profiled[-1] - 24, profiled[-1])) <= set(profiled)

    def test_a_job_that_is_gone_is_forgotten(self) -> None:
        """And its place is free."""
        profiler = Profiler(iterations=2)
        meets = {"a": ["b"], "b": ["a"]}
        profiler.update(0.0, {"a": 0, "b": 0}, [], meets)
        assert profiler.update(1.0, {"b": 0}, [], meets) == {"b"}

    def test_a_job_that_is_measured_is_not_due_at_once(self) -> None:
        """As after a restart of the controller."""
        profiler = Profiler(iterations=2, interval=100.0)
        assert profiler.update(0.0, {"a": 7}, ["a"], {}) == frozenset()


class TestMarking:
    """Levels as DSCP."""

    @given(st.integers(2, 6))
    def test_keeps_the_order_in_the_upper_three_bits(self, count: int) -> None:
        """Which are all that some switches look at; control traffic is above, and the ends are always used."""
        marking = Marking()
        upper = [marking.dscp(level, count) >> 3 for level in range(count)]
        assert upper == sorted(set(upper))
        assert upper[-1] < marking.control >> 3
        assert (upper[0], upper[-1]) == (0, 5)

    @pytest.mark.parametrize("codes", [(), (8, 8), (8, 0), (0, 64), (-1, 3)])
    def test_refuses_codes_that_do_not_rise(self, codes: tuple[int, ...]) -> None:
        """Or that are no DSCP."""
        with pytest.raises(ValueError, match=r"codes of levels rise|a DSCP is"):
            Marking(codes)

    def test_refuses_levels_that_there_are_no_codes_for(self) -> None:
        """Instead of giving two levels one mark."""
        with pytest.raises(ValueError, match="1 to 6 levels"):
            Marking().dscp(0, 7)


@given(st.integers(0, 5), st.floats(0, 10), st.floats(0, 10), st.floats(0, 30))
def test_slack_puts_off_until_it_is_used_up(level: int, started: float, slack: float, now: float) -> None:
    """Lowest inside the window, the controller's level before and after."""
    assert slackened(level, started, slack, now) == (0 if started <= now < started + slack else level)


def test_a_pause_that_is_noticed_after_its_step_has_ended_counts_once():
    progress = Progress()
    progress.set_first(0, is_first=True)
    for now in (1, 2, 3):
        progress.record(1, now)
    progress.set_first(8.04, is_first=False)
    progress.record(1, 8)
    progress.record(1, 9.2)
    assert not progress.ideal.is_due


def test_a_quiet_time_that_is_noticed_after_its_step_has_ended_counts_once():
    progress = Progress()
    progress.set_first(0, is_first=True)
    progress.set_first(stepped(progress, [1, 1, 1]), is_first=False)
    progress.set_quiet(8, 4)
    progress.set_quiet(8.04, 0)
    progress.record(1, 8)
    progress.record(1, 9.2)
    assert not progress.ideal.is_due


@pytest.mark.parametrize("outlier", [0.7, 1.3, 1.5, 1.75, 4.0])
def test_one_outlier_never_moves_a_settled_ideal_time(outlier):
    """A job that has just become first may still wait for packets that it sent at a low level."""
    ideal, values = IdealTime(), set()
    for number, seconds in enumerate([1.0] * 5 + [outlier] + [1.0] * 5):
        ideal.record(seconds, 1, is_unhindered=True)
        if number >= 4:
            values.add(ideal.value)
    assert values == {1.0}
