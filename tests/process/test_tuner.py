"""The online tuner on real ranks: all run the same variant for each request, and results stay right."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from process.processes import Ranks, one_host, two_hosts
from process.test_context import Log, environment, schedules_run, traces

import resccl

COUNT = 1 << 16
TUNE = {"THESEUS_TUNE": "1", "THESEUS_AGENT": "off"}
FIXTURE = Path(__file__).parents[1] / "golden" / "tuning-1.txt"


def settle(ranks: Ranks, count: int = COUNT, **arguments: Any) -> dict[str, Any]:
    ranks.tell(do="settle", count=count, **arguments)
    first, *others = ranks.wait_for("done")
    assert others == [first] * len(others)
    return first


def end(ranks: Ranks) -> str:
    """Returns what rank 0 has written to the standard error."""
    ranks.tell(do="end")
    assert [each.wait_for_end() for each in ranks.all] == [0] * len(ranks.all)
    ranks.end()
    return "".join(ranks[0].errors)


def measured(explanation: dict[str, Any]) -> set[str]:
    return {each["algorithm"] for each in explanation["candidates"] if each["measured"]}


def slow_hosts(rank: int) -> dict[str, str]:
    """A host for each rank, on a rail so slow that only the bytes count."""
    return {"THESEUS_HOST": f"tuned{rank}", "THESEUS_NICS": f"127.0.{rank + 1}.1", "THESEUS_NIC_RATE": "200Mbit"}


@pytest.mark.parametrize("place", [one_host, two_hosts])
def test_all_ranks_run_the_same_variants_in_groups_and_with_late_ranks(tmp_path: Path, place: Any) -> None:
    log = Log(tmp_path)
    with Ranks("tuner_bodies.serve", 4, place, {**environment(log), **TUNE}) as ranks:
        found = settle(ranks, how="mixed")
        assert end(ranks) == ""
    assert found["settled"] and found["chosen"] in measured(found) and len(measured(found)) >= 9
    runs = [schedules_run(trace) for trace in traces(log)]
    assert runs[1:] == runs[:1] * 3
    for collective in ("AllReduce", "AllGather", "Broadcast"):
        assert len({schedule for _, its, schedule in runs[0] if its == collective}) > 1


def test_it_measures_on_emulated_gpus() -> None:
    settings = {**TUNE, "THESEUS_DEVICE": "cuda-emu", "THESEUS_ALGO": "ring"}
    with Ranks("tuner_bodies.serve", 2, one_host, settings) as ranks:
        ranks.tell(do="first_round", count=4 * COUNT, how="gpu")
        first, second = ranks.wait_for("done")
    assert first == second and measured(first) == {"ring", "ring+hpds", "ring+hpds-unshared"}


def test_the_next_job_begins_with_the_stored_choice(tmp_path: Path) -> None:
    file = tmp_path / "tuning"

    def only_rank_0(rank: int) -> dict[str, str]:
        return {"THESEUS_TUNE_FILE": str(file)} if rank == 0 else {}

    with Ranks("tuner_bodies.serve", 2, only_rank_0, TUNE) as ranks:
        first = settle(ranks)
        end(ranks)
    assert file.read_text().splitlines()[-1].split()[1:4] == ["AllReduce", str(4 * COUNT), first["chosen"]]

    file.write_bytes(FIXTURE.read_bytes())
    with Ranks("tuner_bodies.serve", 2, only_rank_0, TUNE) as ranks:
        stored = settle(ranks)
        assert (stored["chosen"], stored["trials"]) == ("ring+hpds+32K", 0)
        assert settle(ranks, count=4 * COUNT)["trials"] > 0
        end(ranks)
    assert file.read_bytes().startswith(FIXTURE.read_bytes()) and file.read_bytes() != FIXTURE.read_bytes()

    with Ranks("tuner_bodies.serve", 2, only_rank_0, {**TUNE, "THESEUS_ALGO": "direct"}) as ranks:
        assert {name.partition("+")[0] for name in measured(settle(ranks))} == {"direct"}


def test_a_faulty_file_is_named_and_left_alone(tmp_path: Path) -> None:
    file = tmp_path / "tuning"
    file.write_text("theseus-tuning 1\nshape AllReduce 8 rnig 5\n")
    with Ranks("tuner_bodies.serve", 2, one_host, {**TUNE, "THESEUS_TUNE_FILE": str(file)}) as ranks:
        assert settle(ranks)["settled"]
        assert f"{file}: line 2: 'rnig' is not a built-in algorithm" in end(ranks)
    assert file.read_text() == "theseus-tuning 1\nshape AllReduce 8 rnig 5\n"


def test_ranks_must_agree_on_the_setting() -> None:
    with Ranks("tuner_bodies.serve", 2, lambda rank: {"THESEUS_TUNE": str(rank)}) as ranks:
        assert "THESEUS_TUNE" in str(ranks[1].wait_for("crash"))


def test_it_begins_again_when_a_nic_of_the_communicator_changes(tmp_path: Path) -> None:
    log = Log(tmp_path)
    log.append(kind="attribute", name="nic_health", initial=1.0)
    log.append(kind="attribute", name="nic_ids")
    with Ranks("tuner_bodies.serve", 4, two_hosts, {**environment(log), **TUNE}) as ranks:
        nic = ranks[0].wait_for("nics")["nics"][0]
        first = settle(ranks, position=log.position)
        log.append(kind="update", name="nic_ids", elements=[(0, nic + 1)])
        log.append(kind="update", name="nic_health", elements=[(0, 0.5)])
        assert settle(ranks, position=log.position) == first
        log.append(kind="update", name="nic_ids", elements=[(0, nic)])
        again = settle(ranks, position=log.position)
    assert again["settled"] and again["candidates"] != first["candidates"]


def test_a_schedule_for_trial_runs_only_while_it_is_the_fastest(tmp_path: Path) -> None:
    """THESEUS_ALGO makes the default send twice the bytes of a ring; the tuner itself is off."""
    log = Log(tmp_path)
    topology = resccl.Topology.uniform(4, 1)
    ring = resccl.compile(resccl.built_in("ring", "AllReduce", topology), topology).to_bytes()
    with Ranks("tuner_bodies.serve", 4, slow_hosts, {**environment(log), "THESEUS_ALGO": "one_shot"}) as ranks:
        assert settle(ranks)["settled"] is None
        log.append_plan(ring, name="tune:ring", collective="AllReduce")
        found = settle(ranks, position=log.position)
        while found["settled"] is None:  # the ranks are still verifying the plan
            found = settle(ranks)
        assert (found["chosen"], measured(found)) == ("tune:ring", {"one_shot", "tune:ring"})

        log.append(kind="schedule", name="tune:tree", collective="AllReduce", algorithm="tree", score="5")
        while "tune:tree" not in measured(found):
            found = settle(ranks)
        assert found["chosen"] == "tune:ring"

        log.append(kind="removal", name="tune:ring")
        log.append(kind="removal", name="tune:tree")
        assert settle(ranks, position=log.position)["chosen"] == "one_shot"
