"""Relays for an uneven all-to-all, as calls of NVIDIA's NCCL."""

import pytest
from process.test_context import Log

from real_nccl.jobs import run
from theseus_py import _core

ASKED = {"THESEUS_ALGO": "AllToAllV:relay"}


@pytest.fixture
def slow_nic(tmp_path):
    """The settings of a job whose log says that the second NIC of host 1 has half of its speed."""
    log, nic = Log(tmp_path), _core.hash_plan(b"virtual:host1/127.0.0.2/0") & (1 << 48) - 1
    for name, value in (("nic_ids", nic), ("nic_health", 0.5)):
        log.append(kind="attribute", name=name, initial=value)
    return {
        "THESEUS_JOB_LOG": str(log.path),
        "THESEUS_NICS": "127.0.0.1,127.0.0.2",
        "THESEUS_NCCL_CHUNK_BYTES": str(512 << 10),
    }


def logged_to(folder):
    return {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "TUNING", "NCCL_DEBUG_FILE": f"{folder}/said%p"}


def ranks_that_logged(words, folder):
    return sum(words in each.read_text() for each in folder.glob("said*"))


@pytest.mark.sample(1)
@pytest.mark.parametrize(("blocking", "ending"), [(0, "ncclCommAbort"), (1, "ncclCommDestroy")])
def test_relays_around_a_slow_nic(release, slow_nic, tmp_path, blocking, ending):
    settings = slow_nic | ASKED | logged_to(tmp_path)
    run(release, "nccl", "relay_cases.relayed_calls", 4, 2, settings, 300, blocking=blocking, ending=ending)
    assert ranks_that_logged("context at position", tmp_path) == 4


def test_a_slow_nic_alone_begins_neither_relays_nor_agreements(newest, slow_nic, tmp_path):
    results = run(newest, "nccl", "relay_cases.calls_and_output", 4, 2, slow_nic | logged_to(tmp_path))
    assert [launches for launches, _ in results] == [1] * 4
    assert ranks_that_logged("context at position", tmp_path) == 0


@pytest.mark.parametrize("blocking", [1, 0])
def test_a_skewed_all_to_all_is_relayed_on_request_while_all_nics_are_healthy(newest, tmp_path, blocking):
    settings = {
        **({"THESEUS_TUNE": "1"} if blocking else ASKED),
        "THESEUS_JOB_LOG": str(Log(tmp_path).path),
        "THESEUS_NICS": "127.0.0.1,127.0.0.2",
        "THESEUS_NCCL_CHUNK_BYTES": str(512 << 10),
    }
    run(newest, "nccl", "relay_cases.relayed_calls", 4, 2, settings, 300, blocking=blocking)


def test_an_all_to_all_that_not_all_ranks_vote_for_runs_as_it_is(newest, slow_nic, tmp_path):
    settings = slow_nic | ASKED | logged_to(tmp_path)
    assert run(newest, "nccl", "relay_cases.all_to_all_with_a_straggler", 4, 2, settings)[0][:5] == [1] * 5
    assert ranks_that_logged("cannot be relayed", tmp_path) == 4


def test_a_rank_without_memory_for_relays_warns_and_the_job_goes_on(newest, slow_nic):
    settings = slow_nic | ASKED | {"THESEUS_NCCL_CHUNK_BYTES": str(128 << 20), "FAKE_MEMORY": str(384 << 20)}
    results = run(newest, "nccl", "relay_cases.calls_and_output", 4, 2, settings, full=2)
    assert [launches for launches, _ in results] == [1] * 4
    assert [said.count("cannot prepare the plan 'nccl-relay'") for _, said in results] == [0, 0, 1, 0]
