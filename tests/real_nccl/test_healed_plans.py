"""Healed plans as calls of NVIDIA's NCCL. benchmarks/nccl_healing.py has them with agents and NICs that are slow."""

import pytest
from process.test_context import Log

from real_nccl.jobs import run
from theseus_py import _core


@pytest.fixture
def slow_nic(tmp_path):
    """The settings of a job whose log says that the second NIC of host 1 has half of its speed."""
    log, nic = Log(tmp_path), _core.hash_plan(b"virtual:host1/127.0.0.2/0") & (1 << 48) - 1
    for name, value in (("nic_ids", nic), ("nic_health", 0.5)):
        log.append(kind="attribute", name=name, initial=value)
    return {
        "THESEUS_JOB_LOG": str(log.path),
        "THESEUS_NICS": "127.0.0.1,127.0.0.2",
        "THESEUS_NCCL_CHUNK_BYTES": str(64 << 10),
    }


def test_healed_plans_give_the_results_of_their_collectives(newest, slow_nic):
    calls = ["all_reduce", "all_gather", "reduce_scatter", "all_to_all", "scaled_all_reduce"]
    run(newest, "nccl", "healed_cases.healed_calls", 4, 2, slow_nic, 300, calls=calls)


@pytest.mark.sample(1)
@pytest.mark.parametrize("settings", [{"NCCL_PROTO": "Simple"}, {}], ids=str)
def test_a_healed_reduce_scatter_averages(newest, slow_nic, settings):
    """Without its other protocols NCCL prefers PAT on the rails, as it does by default on more hosts."""
    run(newest, "nccl", "healed_cases.healed_calls", 4, 2, slow_nic | settings, 300, calls=["averaged_reduce_scatter"])


@pytest.mark.sample(1)
@pytest.mark.parametrize(("blocking", "ending"), [(0, "ncclCommAbort"), (1, "ncclCommDestroy")])
def test_healed_plans_on_the_oldest_release(oldest, slow_nic, blocking, ending):
    """With the default size of chunks, so that a call has one chunk."""
    del slow_nic["THESEUS_NCCL_CHUNK_BYTES"]
    arguments = {"calls": ["reduce_scatter"], "blocking": blocking, "ending": ending, "launches": (3, 3)}
    run(oldest, "nccl", "healed_cases.healed_calls", 4, 2, slow_nic, 300, **arguments)


@pytest.mark.parametrize("blocking", [1, 0])
def test_a_skewed_all_to_all_is_relayed_on_request_while_all_nics_are_healthy(newest, tmp_path, blocking):
    settings = {
        **({"THESEUS_TUNE": "1"} if blocking else {"THESEUS_ALGO": "AllToAllV:relay"}),
        "THESEUS_JOB_LOG": str(Log(tmp_path).path),
        "THESEUS_NICS": "127.0.0.1,127.0.0.2",
        "THESEUS_NCCL_CHUNK_BYTES": str(512 << 10),
    }
    arguments = {"calls": ["uneven_all_to_all"], "blocking": blocking, "launches": (4, 20)}
    run(newest, "nccl", "healed_cases.healed_calls", 4, 2, settings, 300, **arguments)


def test_an_all_to_all_that_not_all_ranks_vote_for_runs_as_it_is(newest, slow_nic, tmp_path):
    settings = slow_nic | {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "TUNING", "NCCL_DEBUG_FILE": f"{tmp_path}/said%p"}
    assert run(newest, "nccl", "healed_cases.all_to_all_with_a_straggler", 4, 2, settings)[0][:5] == [1] * 5
    assert sum("cannot be relayed" in each.read_text() for each in tmp_path.glob("said*")) == 4


@pytest.mark.parametrize("ending", ["ncclCommDestroy", "ncclCommAbort"])
def test_a_communicator_ends_while_it_prepares(newest, slow_nic, ending):
    run(newest, "nccl", "healed_cases.ends_while_it_prepares", 4, 2, slow_nic, ending=ending)


@pytest.mark.parametrize("late", [False, True])
def test_a_rank_without_memory_for_a_healed_plan_warns_and_the_job_goes_on(newest, slow_nic, late):
    results = run(newest, "nccl", "healed_cases.calls_and_warnings", 4, 2, slow_nic, turns=20, full=2, late=late)
    assert [launches for launches, _ in results] == [1] * 4
    assert [said.count("cannot prepare the plan 'nccl-rails'") for _, said in results] == [0, 0, 1, 0]


def test_a_refusal_to_heal_is_said_once(newest, slow_nic):
    results = run(newest, "nccl", "healed_cases.calls_and_warnings", 2, 2, slow_nic, turns=10)
    assert [said.count("it has one rank on each host") for _, said in results] == [1, 0]
