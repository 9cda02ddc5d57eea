"""The phases and the result of `theseus run --hermod-compare`, on a modelled job."""

import random

import pytest

from hermod.trial import Trial
from theseus_common.gain import Gain


def run(rounds, seconds_of, steps=None):
    """`seconds_of` gets the step's number and whether Hermod is on. Returns the gain, and each step's state."""
    trial, now, states = Trial(rounds), 0.0, [True]
    for step in range(1, (steps or trial.last_step) + 1):
        now += seconds_of(step, states[-1])
        states.append(trial.after_step(step, now))
        assert trial.after_step(step, now + 0.5) == states[-1], "a second optimizer changes nothing"
    return trial.gain(), states


def test_it_finds_the_gain_and_leaves_hermod_on():
    gain, states = run(5, lambda _, is_on: 1.0 if is_on else 1.25)
    assert (gain.ratio, gain.low, gain.rounds) == (pytest.approx(1.25), pytest.approx(1.25), 5)
    assert gain.conclusion().startswith("a gain was measured in 5 rounds: the speed is 1.250 times (1.250 to 1.250")
    assert all(states[:10]) and states[-1]
    assert states[10:-1].count(True) == states[10:-1].count(False)


def test_a_loss_is_called_one():
    assert run(3, lambda _, is_on: 1.1 if is_on else 1.0)[0].conclusion().startswith("a loss was measured")


def test_the_steps_after_a_switch_do_not_count():
    history = [True, True]

    def lagging(_, is_on):
        history.append(is_on)
        return 1.0 if history[-3] else 2.0

    assert run(4, lagging)[0].ratio == pytest.approx(2.0)


@pytest.mark.parametrize("period", [2, 5, 8, 10, 16, 20, 50])
def test_checkpoints_and_drift_are_no_gain(period):
    assert run(10, lambda step, _: 1 + step / 500 + 3 * (step % period == 0))[0].verdict == "none"


def test_a_drift_is_no_gain_wherever_the_job_ends():
    gains = [run(20, lambda step, _: 1 + step / 2000, steps)[0] for steps in range(60, 400, 10)]
    assert {each.verdict for each in gains} == {"none"}


def test_the_verdict_is_that_of_the_shown_digits():
    assert Gain.of([1.0019, 1.0004, 1.0012, 1.0013]).conclusion().startswith("no gain")
    assert "a gain was measured in 3 rounds: the speed is 1.002 times (1.001 to" in Gain.of([1.0015] * 3).conclusion()


def test_noise_is_a_gain_or_a_loss_in_about_one_job_of_twenty():
    noise = random.Random(1)
    verdicts = [run(5, lambda *_: noise.lognormvariate(0, 0.2))[0].verdict for _ in range(400)]
    assert 0.92 < verdicts.count("none") / len(verdicts) < 0.98


def test_a_job_that_ends_early_has_the_rounds_that_it_completed():
    assert run(10, lambda *_: 1.0, steps=Trial(2).last_step // 2)[0] is None
    assert 2 <= run(10, lambda *_: 1.0, steps=80)[0].rounds <= 4
