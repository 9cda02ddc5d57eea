"""The log lines that frameworks write after an iteration. Each entry of the table parses one kind of line."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import IntEnum

__all__ = ["FORMATS", "Evidence", "Format", "Position", "user_format"]

_LONGEST_PATTERN = 500
_MAX_DIGITS = 15


class Evidence(IntEnum):
    """How sure it is that a line counts the training, and not a download or an evaluation."""

    ANY_BAR = 0
    TRAINING_BAR = 1
    TRAINING_LINE = 2


@dataclass(frozen=True)
class Position:
    """Where a line says the job is: `step` of `total` (None: it does not say) in `epoch` (None: the count goes on)."""

    step: int
    total: int | None = None
    epoch: int | None = None
    evidence: Evidence = Evidence.TRAINING_LINE


@dataclass(frozen=True)
class Format:
    """How to read one framework's lines.

    heading: the line that begins an epoch, with its number as group 1, if only that tells training from evaluation
    """

    name: str
    find: Callable[[str], Position | None]
    heading: re.Pattern[str] | None = None


def _number(text: str | None) -> int | None:
    """Parses a count; None if the text is not one, since a user's pattern may match anything."""
    digits = (text or "").replace(",", "").replace("_", "")
    return int(digits) if digits.isdecimal() and len(digits) <= _MAX_DIGITS else None


def _position(found: re.Match[str] | None) -> Position | None:
    groups = found.groupdict() if found is not None else {}
    step = _number(groups.get("step"))
    return None if step is None else Position(step, _number(groups.get("total")), _number(groups.get("epoch")))


def _by(name: str, pattern: str) -> Format:
    """A format by groups `step`, and where there are any `total` and `epoch`."""
    compiled = re.compile(pattern)
    return Format(name, lambda line: _position(compiled.search(line)))


def user_format(pattern: str) -> Format:
    """Returns a format of the user's own: a regular expression with the group `step`, and perhaps `total`, `epoch`.

    Raises ValueError for an invalid pattern. Patterns come from the operator and are trusted not to backtrack forever.
    """
    if len(pattern) > _LONGEST_PATTERN:
        raise ValueError(f"a pattern has at most {_LONGEST_PATTERN} characters")
    try:
        groups = re.compile(pattern).groupindex
    except re.error as error:
        raise ValueError(f"'{pattern}' is not a valid regular expression: {error}") from None
    if "step" not in groups:
        raise ValueError(f"'{pattern}' has no group step: write (?P<step>\\d+) where the number stands")
    return _by("pattern", pattern)


# Jobs write these lines, so every repetition is bounded: no line makes a search slow.
_COUNT = r"\d[\d,]{0,20}"
# tqdm: "NAME:  8%|####  | 1999/24128 [1:52:09<20:27:23,  3.33s/it]"; with no total "| 5/? [00:17..." or "5it [00:17..."
_BAR = re.compile(
    rf"(?:(?:\d{{1,3}}%)?\|[^|]{{0,400}}\| ?|(?<![\w/.,])(?=\d{{1,20}}it \[))(?P<step>{_COUNT})"
    rf"(?:/(?P<total>{_COUNT}|\?)|it) ?\[(?P<timing>[^\]]{{0,60}})"
)
_UNIT = re.compile(r"[\d?] ?(?:s/ ?([A-Za-z]{1,20})|([A-Za-z]{1,20})/s)\b")
_ITERATION_UNIT = re.compile(r"it|iter|iteration|step|update|batch", re.IGNORECASE)
_EPOCH = re.compile(r"\bepoch:? ?\[?(\d{1,9})", re.IGNORECASE)
_TRAINING = re.compile(r"\b(?:train(?:ing)?|steps?|iter(?:ation)?s?|updates?|fine-?tuning)\b", re.IGNORECASE)
_OTHER_WORK = re.compile(
    r"\b(?:eval|val(?:id|\b)|test|sanity|predict|infer|generat|sampling|(?:down|up)?load|fetch|resolv|extract|map\b"
    r"|filter|tokeni[sz]|(?:pre)?process|pars|pack|cach|sav|writ|convert|captur|epochs?$)",
    re.IGNORECASE,
)


def _bar(line: str) -> tuple[str, Position] | None:
    """The name and position of a tqdm bar, unless its name or its unit shows that it counts other work."""
    found = _BAR.search(line) if "[" in line else None
    position = _position(found)
    if found is None or position is None:
        return None
    before = line[: found.start()].rstrip()
    name = before[:-1][-100:] if before.endswith(":") else ""
    unit = _UNIT.search(found["timing"])
    if unit is not None and not _ITERATION_UNIT.fullmatch((unit[1] or unit[2]).removesuffix("es").removesuffix("s")):
        return None
    # A name may carry figures, as in "Epoch 3 val_loss=0.5": those do not tell what the bar counts.
    return None if _OTHER_WORK.search(re.sub(r"(?:\w+[ _])?(?:loss|acc)\b.*", "", name)) else (name, position)


def _epoch_bar(line: str) -> Position | None:
    name, position = _bar(line) or ("", None)
    epoch = _EPOCH.search(name)
    return None if position is None or epoch is None else replace(position, epoch=int(epoch[1]))


def _plain_bar(line: str) -> Position | None:
    name, position = _bar(line) or ("", None)
    evidence = Evidence.TRAINING_BAR if _TRAINING.search(name) else Evidence.ANY_BAR
    return None if position is None else replace(position, evidence=evidence)


_EVALUATION = re.compile(
    r"(?:^|[\s\[])(?:eval(?:uat\w+)?|val(?:id\w*)?|test(?:ing)?)\]?(?::| [-|])? {1,4}$", re.IGNORECASE
)
_N = r"\d{1,15}"
_STEP = rf"(?P<step>{_N})"
_IN_EPOCH = rf"(?P<epoch>{_N})"
_STEP_OF_TOTAL = rf" {{0,15}}{_STEP}/(?P<total>{_N})"


def _trainer(name: str, *patterns: str, heading: str | None = None) -> Format:
    """A format of several kinds of line. Programs reuse these for evaluations, with a word like "Val" in front."""
    compiled = [re.compile(each) for each in patterns]

    def find(line: str) -> Position | None:
        for each in compiled:
            if found := each.search(line):
                return None if _EVALUATION.search(line, max(0, found.start() - 20), found.start()) else _position(found)
        return None

    return Format(name, find, re.compile(heading) if heading else None)


_NEMO = _trainer(
    "nemo",
    rf"Training epoch {_N}, iteration .{{0,600}}?\| global_step: {_STEP}(?![\d.])",
    # The total is left out: it is that of the whole training, although the iteration restarts in each epoch.
    rf"Training epoch {_IN_EPOCH}, iteration {_STEP}/",
    rf"step {_STEP} \| epoch {_N} \| loss ",  # AutoModel
)


def _nemo(line: str) -> Position | None:
    """NeMo counts from 0, so each epoch would otherwise lose an iteration."""
    position = _NEMO.find(line)
    return None if position is None else replace(position, step=position.step + 1)


#: In the order in which they are tried: the more particular ones first.
FORMATS = {
    each.name: each
    for each in (
        Format("nemo", _nemo),
        # "[time] iteration       10/    1000 | consumed samples: ..."; skipped iterations are iterations, too
        _by(
            "megatron",
            rf"\biteration:?\s{{1,20}}(?P<step>{_COUNT})\s{{0,20}}/\s{{0,20}}(?:{_COUNT}|inf\w{{0,5}}|None) ?\|",
        ),
        # "... epoch=0/micro_step=10/global_step=10, ..." and "... step=10, skipped=10, lr=..."
        _trainer(
            "deepspeed",
            rf"\bglobal_step={_STEP},",
            rf"\bstep={_STEP}, skipped=",
            rf"steps: {_STEP} loss: \S{{1,30}} iter time",  # the pipeline engine
        ),
        # "[titan] 2025-... - INFO - step: 200  loss:  6.1384 ..."; "validate step: 200  loss: ..." is an evaluation
        _by("torchtitan", rf"(?<!validate )\bstep:\s{{0,20}}(?P<step>{_COUNT})\s{{1,20}}loss:"),
        # "iter 10: loss 3.2202, time 893.76ms, mfu 16.68%"; "step 250: train loss ..." is an evaluation
        _by("nanogpt", r"(?<!eval )(?<!val )\biter (?P<step>\d{1,20}): loss\b"),
        # The bar restarts in each epoch, but its name "EPOCH|STEP|Loss" has the step of the whole training.
        _trainer("torchtune", rf"\|{_STEP}\|Loss: ", rf"Step {_STEP} \| loss:"),
        _trainer(
            "composer",
            rf"\[epoch={_IN_EPOCH}\]\[batch={_STEP}(?:/(?P<total>{_N}))?\]",
            rf"\[batch={_STEP}/{_N}\]",
            # Only the name tells this bar from those of Hugging Face's datasets, whose unit is also "ba".
            rf"^train {{1,40}}(?:Epoch {{1,3}}{_IN_EPOCH}: {{1,5}})?\d{{1,3}}%\|[^|]{{0,40}}\|{_STEP_OF_TOTAL}"
            r" \[[^\]]{0,40}(?:ba/s|s/ba)\b",
        ),
        _trainer("olmo", rf"\[step={_STEP}/(?:{_N}|\?\?\?)[,\]]"),
        # "iter" counts micro-batches.
        _trainer("litgpt", rf"Epoch {_N} \| iter {_N} step {_STEP} \|"),
        _trainer(
            "fairseq",
            rf"epoch {_IN_EPOCH}: {{1,7}}{_STEP} / (?P<total>{_N}) ",
            rf'train_inner\b.{{0,20}}\{{"epoch": .{{0,1000}}?"num_updates": "?{_STEP}[",}}]',
        ),
        _trainer("timm", rf"Train: {_IN_EPOCH} \[{_STEP_OF_TOTAL} \("),
        _trainer("torchvision", rf"Epoch: \[{_IN_EPOCH}\]\s{{0,4}}\[{_STEP_OF_TOTAL}\]"),
        _trainer(
            "mmengine",
            rf"Epoch\(train\) {{0,15}}\[{_IN_EPOCH}\]\[{_STEP_OF_TOTAL}\]",
            rf"Iter\(train\) \[ {{0,15}}{_STEP}/",
        ),
        _trainer("detectron2", rf" iter: {_STEP}  total_loss: "),
        # An evaluation's line has the same form, but none of these metrics.
        _trainer("verl", rf"^step:{_STEP} (?:.{{0,4000}}? )?- (?:actor|critic|global_seqlen|train|training)/"),
        _trainer(
            "keras",
            rf"^ {{0,15}}{_STEP}/(?:(?P<total>{_N}) (?:━|\[[=>.]|- \d)|Unknown )",
            heading=rf"Epoch ({_N})/{_N}$",
        ),
        # "Epoch 0:  22%|##2       | 4/18 [00:17<01:02,  4.47s/it, ...]": counts anew in each epoch
        Format("lightning", _epoch_bar),
        # "  8%|########      | 1999/24128 [1:52:09<20:27:23,  3.33s/it]", and whatever follows on the line
        Format("huggingface", _plain_bar),
    )
}
