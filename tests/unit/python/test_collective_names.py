"""Every spelling of a collective is accepted everywhere, and one is printed."""

from __future__ import annotations

import pytest

import resccl
from theseus_common.collectives import COLLECTIVES
from theseus_common.command import run_app
from theseus_py import _core
from theseus_py.cli import app
from theseus_py.dtypes import Collective

SPELLINGS = {
    "AllReduce": ["AllReduce", "all_reduce", "allreduce", "all-reduce", "ALL_REDUCE"],
    "AllToAll": ["AllToAll", "AlltoAll", "all_to_all", "All-To-All"],
    "ReduceScatter": ["Reduce-Scatter"],
}


@pytest.mark.parametrize(("printed", "typed"), [(name, each) for name, all_ in SPELLINGS.items() for each in all_])
def test_every_spelling_is_accepted(printed: str, typed: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert COLLECTIVES[Collective.of(typed)] == printed
    assert resccl.Algorithm("a", typed, 2).collective == printed
    plan = resccl.compile(resccl.built_in("direct", typed, "1x2"), "1x2")
    assert resccl.Plan.from_dict({**plan.to_dict(), "collective": typed}) == plan
    record = _core.encode_record({"kind": "schedule", "name": "s", "collective": typed, "algorithm": "direct"})
    assert _core.decode_record(record)["collective"] == printed
    policy = f"{typed} == collective"
    assert [_core.evaluate_policy(policy, {"collective": each}, {}) for each in (typed, "Gather")] == [1, 0]
    assert run_app(app, ["explain", typed, "--algo", f"{typed}:direct"]) == 0
    shown = capsys.readouterr().out
    assert shown.startswith(f"{printed}, ") and "chosen: direct" in shown


def test_python_and_the_runtime_number_collectives_alike() -> None:
    assert [Collective.of(each.name) for each in Collective] == list(Collective)


def test_attributes_may_still_be_named_like_other_spellings() -> None:
    assert _core.evaluate_policy("Gather + 1", {}, {"Gather": 2.0}) == 3
    assert _core.evaluate_policy("send-recv", {}, {"send": 5.0, "recv": 1.0}) == 4
