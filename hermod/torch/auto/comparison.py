"""`theseus run --hermod-compare`: turns the tags' effect off and on in the user's job, and reports the gain."""

from __future__ import annotations

import os
import time
from dataclasses import astuple
from functools import partial

import torch.distributed as dist

from hermod import _core
from hermod.trial import FIRST_STEP, Trial
from theseus_common.hermod_start import COMPARED_ROUNDS
from theseus_common.steps import steps


class Comparison:
    """The methods return what to tell the user, if anything. Without HERMOD_COMPARE they do nothing."""

    def __init__(self) -> None:
        given = os.environ.get("HERMOD_COMPARE", "")
        if given and given not in map(str, COMPARED_ROUNDS):
            least, most = COMPARED_ROUNDS[0], COMPARED_ROUNDS[-1]
            raise ValueError(f"HERMOD_COMPARE is {given[:40]!r}; give a number of rounds from {least} to {most}")
        self._trial = Trial(int(given)) if given else None
        self._is_first_rank = dist.is_initialized() and dist.get_rank() == 0
        # A compiled optimizer runs no hook again, so no later step could end a phase without Hermod.
        steps.when_uncountable = partial(_core.suspend, False)

    def after_step(self) -> str | None:
        if self._trial is None:
            return None
        if not (step := steps.by_optimizers) or (step >= FIRST_STEP and not _core.has_tags()):
            return self.finish()
        _core.suspend(not self._trial.after_step(step, time.monotonic()))
        return self.finish() if step >= self._trial.last_step else None

    def finish(self) -> str | None:
        """Leaves Hermod on."""
        trial, self._trial = self._trial, None
        if trial is None:
            return None
        _core.suspend(False)
        # Not after each round: one of many interim results would show a gain by chance.
        if gain := trial.gain():
            if self._is_first_rank:
                _core.show_gain(*astuple(gain))
            return gain.conclusion()
        if not steps.by_optimizers:
            return "cannot compare: an optimizer steps inside torch.compile or a CUDA graph"
        if not _core.has_tags():
            return "cannot compare: no call has a tag"
        return f"cannot compare: the job ended before two rounds were complete; all rounds need {trial.last_step} steps"
