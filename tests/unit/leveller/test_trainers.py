"""Each trainer's log is counted across epochs and evaluations. The lines are made up, in the trainers' formats."""

from __future__ import annotations

import pytest

from leveller.core.pace import DISCARD
from leveller.tracker import FORMATS, LineParser

BAR = " 20%|##   | {n}/20 [00:01<00:04,  2.00it/s]"
BATCHES = BAR.replace("it/s", "ba/s")
KERAS = "\b\b\r\x1b[1m{n:2}/20\x1b[0m \x1b[32m━━━\x1b[0m \x1b[1m3s\x1b[0m 9ms/step - loss: 1.0"
KERAS_2 = "{n:2}/20 [==>....] - ETA: 3s - loss: 1.0"
KERAS_ENDLESS = "{n:7}/Unknown 3s 9ms/step - loss: 1.0"

# The format, a training line and an evaluation line. In epoch e, i counts from 0 and n from 1; g never restarts.
LOGS = [
    ("nemo", "Training epoch {e}, iteration {i}/999 | lr: 0.1 | global_step: {g}", "Validation: iteration {n}/20"),
    ("nemo", "Training epoch {e}, iteration {i}/999 | lr: 0.1", "Testing: iteration {n}/20"),
    ("nemo", "step {g} | epoch {e} | loss 1.0", "[val] step {g} | epoch {e} | loss 1.0"),
    ("megatron", " iteration {g:8}/     999 | consumed samples: 8 |", "Evaluating iter {n}/20"),
    ("megatron", "[INFO|DP=0|PP=0|TP=0]: iteration: {g} / 999 | consumed_tokens: 4K", ""),
    ("deepspeed", "steps: {g} loss: 1.0000 iter time (s): 0.500 samples/sec: 8.000", ""),
    ("torchtitan", "step: {g:2}  loss:  1.0", "validate step: {g:2}  loss:  1.0"),
    ("nanogpt", "iter {g}: loss 1.0, time 9ms", "step {g}: train loss 1.0, val loss 1.0"),
    ("torchtune", "{e}|{g}|Loss: 1.0:" + BAR, BAR),
    ("torchtune", "Step {g} | loss:1.0 lr:0.1 ", "Step {g} | val_loss:1.0 "),
    ("composer", "[batch={g}/999]:", "[Eval batch={n}/20] Eval on eval data"),
    ("composer", "[epoch={e}][batch={n}/20]:", "[Eval batch={n}/20] Eval on eval data"),
    ("composer", "[epoch={e}][batch={n}]:", ""),
    ("composer", "train          Epoch {e:3}:  " + BATCHES, "eval           Epoch {e:3}:  " + BATCHES),
    ("composer", "train" + " " * 25 + BATCHES.replace("{n}/20", "{g}/999"), BATCHES),
    ("olmo", "INFO\t[step={g}/999,epoch={e}]", "INFO\t[eval_step={n}/20]"),
    ("olmo", "INFO\t[step={g}/???,epoch={e},eta=3m]", "INFO\t[eval=lm,step={n}/20]"),
    ("litgpt", "Epoch {e} | iter {g}0 step {g} | loss train: 1.0, val: n/a |", "iter {g}0: val loss 1.0"),
    ("fairseq", "train_inner | epoch {e:03}:  {n:5} / 20 loss=1", "epoch {e:03} | valid on 'a' subset:  {n:5} / 20 "),
    ("fairseq", 'train_inner | {{"epoch": {e}, "num_updates": "{g}"}}', 'valid | {{"epoch": 1, "num_updates": "{g}"}}'),
    ("timm", "Train: {e} [{i:>4}/20 ( 20%)]  Loss: 1.0", "Test: [{i:>4}/19]  Time: 0.1"),
    ("torchvision", "Epoch: [{e}]  [{i:2}/20]  eta: 0:00:04", "Test:  [{i:2}/20]  eta: 0:00:04"),
    ("torchvision", "Epoch: [{e}][{n:2}/20]\tTime 0.1", "Val Epoch: [{e}][{n:2}/20]\tTime 0.1"),
    ("torchvision", "Epoch: [{e}][{n:2}/20]\tTime 0.1", "Validation - Epoch: [{e}][{n:2}/20]\tTime 0.1"),
    ("torchvision", "Epoch: [{e}][{n:2}/20]\tTime 0.1", "Val | Epoch: [{e}][{n:2}/20]\tTime 0.1"),
    ("mmengine", "INFO - Epoch(train)  [{e}][{n:2}/20]  lr: 0.1", "INFO - Epoch(val)  [{e}][{n:2}/20]"),
    ("mmengine", "INFO - Iter(train) [{g:3}/999]  lr: 0.1", "INFO - Iter(val) [{n:2}/20]"),
    ("detectron2", " eta: 0:00:04  iter: {g}  total_loss: 1.0", "Inference done {n}/20."),
    ("verl", "(TaskRunner pid=7) step:{g} - a/b:1.0 - actor/pg_loss:0.1", "step:{g} - val-core/a/reward:0.5"),
    ("keras", KERAS, KERAS),
    ("keras", KERAS_2, KERAS_2),
    ("keras", KERAS_ENDLESS, ""),
    ("lightning", "Epoch {e}:" + BAR, "Validation DataLoader 0:" + BAR),
    ("lightning", "Epoch {e}: :" + BAR.replace("/20", "/999"), "Validation:" + BAR),
    ("huggingface", BAR.replace("{n}/20", "{g}/999"), BAR),
]


def epoch(line: str, number: int, every: int = 1) -> bytes:
    return "".join(line.format(e=number, i=i, n=i + 1, g=20 * number + i) + "\n" for i in range(0, 20, every)).encode()


def test_every_format_has_a_log() -> None:
    assert {name for name, _, _ in LOGS} == FORMATS.keys()


@pytest.mark.parametrize(("name", "training", "evaluation"), LOGS, ids=[each[0] for each in LOGS])
def test_each_iteration_counts_once_and_no_evaluation_does(name: str, training: str, evaluation: str) -> None:
    for parser in (LineParser(), LineParser(FORMATS[name])):
        steps = []
        for number in (1, 2, 3):
            steps += [each.step for each in parser.feed(b"Epoch %d/3\n" % number + epoch(training, number), number)]
            # Higher numbers than the training's, which would show if they counted.
            assert parser.feed(epoch(evaluation, number + 5), number) == []
        assert parser.format is FORMATS[name]
        assert steps == list(range(steps[0], steps[0] + 60))


@pytest.mark.parametrize("every", [3, 7, 10, 50])
def test_iterations_after_the_last_line_of_an_epoch_count(every: int) -> None:
    log = b"".join(epoch("Epoch: [{e}]  [{i:2}/20]", number, every) for number in range(3))
    assert [each.step for each in LineParser().feed(log, 0)] == [n for n in range(60) if n % 20 % every == 0]


def test_a_bar_that_is_named_after_its_first_step_is_followed_by_its_name() -> None:
    unnamed = f"{BAR.format(n=0)}\r{BAR.format(n=1)}\r".encode()
    log = b"".join(unnamed + epoch("{e}|{g}|Loss: 1.0:" + BAR, number) for number in range(3))
    steps = [each.step for each in LineParser().feed(log, 0)]
    assert steps[steps.index(DISCARD) + 1 :] == list(range(60))


def steps_at(places: list[tuple[int, int]], total: str) -> list[int]:
    log = "".join(f"Epoch {e}:{BAR.format(n=n).replace('/20', '/' + total)}\n" for e, n in places)
    return [each.step for each in LineParser().feed(log.encode(), 0)]


@pytest.mark.parametrize("total", ["20", "999", "?"])
def test_a_late_line_of_the_previous_epoch_adds_nothing(total: str) -> None:
    places = [(0, 19), (0, 20), (1, 1), (1, 2), (0, 19), (1, 3), (1, 4)]
    assert steps_at(places, total) == [19, 20, 21, 22, 23, 24]


@pytest.mark.parametrize("total", ["20", "999", "?"])
def test_a_restart_in_an_earlier_epoch_goes_back(total: str) -> None:
    places = [(0, 19), (0, 20), (1, 1), (1, 2), (0, 10), (0, 11)]
    assert steps_at(places, total) == [19, 20, 21, 22, 10, 11]


def test_an_agent_that_starts_within_an_epoch_counts_no_late_line() -> None:
    assert steps_at([(3, 1), (3, 2), (2, 20), (3, 3)], "20") == [61, 62, 63]
