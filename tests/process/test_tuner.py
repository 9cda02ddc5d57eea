"""The online tuner on real ranks: all run the same variant for each request, and results stay right."""

from __future__ import annotations

import os
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from gpu_machine.system import gpu_settings
from process.processes import Ranks, one_host, two_hosts
from process.test_context import Log, environment, schedules_run, traces

import resccl
from theseus_py import _core

COUNT = 1 << 16
TUNE = {"THESEUS_TUNE": "1", "THESEUS_AGENT": "off"}
FIXTURE = Path(__file__).parents[1] / "released" / "b0018f6" / "tuning-1.txt"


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


def paced_hosts(rank: int) -> dict[str, str]:
    return {"THESEUS_HOST": f"tuned{rank}", "THESEUS_NICS": f"127.0.{rank + 1}.1", "THESEUS_NIC_RATE": "1Gbit"}


def back_and_forth(hops: int, rail: int = -1) -> resccl.Plan:
    """An AllReduce of two hosts whose time grows with `hops`, whether bytes or a busy machine's delays dominate."""
    algorithm = resccl.Algorithm(f"hops{hops}", "AllReduce", 2, chunks=1)
    algorithm.recv_reduce_copy(0, 1, step=0, chunk=0, rail=rail)
    for step in range(1, hops):
        algorithm.send(step % 2, 1 - step % 2, step=step, chunk=0, rail=rail)
    return resccl.compile(algorithm, resccl.Topology.uniform(2, 1, 1 if rail < 0 else 2))


@pytest.mark.parametrize("place", [one_host, two_hosts])
@pytest.mark.slow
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


def test_it_measures_on_gpus() -> None:
    settings = {**TUNE, **gpu_settings(1), "THESEUS_ALGO": "ring,direct"}
    with Ranks("tuner_bodies.serve", 2, one_host, settings) as ranks:
        ranks.tell(do="first_round", count=4 * COUNT, how="gpu")
        first, second = ranks.wait_for("done")
    assert first == second and measured(first) == {"ring", "direct"}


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


@pytest.mark.exhaustive
@pytest.mark.realtime
def test_times_from_beside_a_late_rank_do_not_replace_the_stored_ones(tmp_path: Path) -> None:
    file = tmp_path / "tuning"
    settings = {**TUNE, "THESEUS_TUNE_FILE": str(file), "THESEUS_ALGO": "direct"}
    with Ranks("tuner_bodies.serve", 2, paced_hosts, settings) as ranks:
        ranks.tell(do="stay_settled", count=COUNT, requests=1500)
        ranks.wait_for("done")
        stored = file.read_text().splitlines()
        ranks.tell(do="race_with_late_rank", count=COUNT)
        ranks.wait_for("done")
        end(ranks)
    # Only another variant that has won a rematch may follow the last result.
    choices = [line.split()[3] for line in file.read_text().splitlines()[len(stored) - 1 :]]
    assert all(earlier != later for earlier, later in pairwise(choices))


def test_a_faulty_file_is_named_and_left_alone(tmp_path: Path) -> None:
    file = tmp_path / "tuning"
    file.write_text("theseus-tuning 1\nshape AllReduce 8 rnig 5\n")
    with Ranks("tuner_bodies.serve", 2, one_host, {**TUNE, "THESEUS_TUNE_FILE": str(file)}) as ranks:
        assert settle(ranks)["settled"]
        assert f"{file}: line 2: 'rnig' is not a built-in algorithm" in end(ranks)
    assert file.read_text() == "theseus-tuning 1\nshape AllReduce 8 rnig 5\n"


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


@pytest.mark.realtime
def test_it_follows_a_lasting_change_that_nobody_announces(tmp_path: Path) -> None:
    log = Log(tmp_path)

    def place(rank: int) -> dict[str, str]:
        nics = f"127.0.{rank + 1}.1,127.0.{rank + 1}.2"
        return {**paced_hosts(rank), "THESEUS_HOST": f"changed{os.getpid()}-{rank}", "THESEUS_NICS": nics}

    # Failover may avoid the slow rail before the tuner acts. The change then does not last, and "usual" rightly stays.
    with Ranks("tuner_bodies.serve", 2, place, {**environment(log), "THESEUS_FAILOVER": "0"}) as ranks:
        log.append_plan(back_and_forth(2, rail=0).to_bytes(), name="usual", collective="AllReduce")
        log.append_plan(back_and_forth(8, rail=1).to_bytes(), name="tune/detour", collective="AllReduce")
        while "tune/detour" not in measured(found := settle(ranks)):
            pass
        assert found["chosen"] == "usual"
        _core.set_nic_rate(place(0)["THESEUS_HOST"], 0, 4e6)
        assert any(settle(ranks)["chosen"] == "tune/detour" for _ in range(200))


@pytest.mark.realtime
def test_a_schedule_for_trial_runs_only_while_it_is_the_fastest(tmp_path: Path) -> None:
    """The tuner itself is off."""
    log = Log(tmp_path)

    def until_measured(name: str) -> dict[str, Any]:
        while name not in measured(found := settle(ranks)):  # the ranks may still be verifying the plan
            pass
        return found

    with Ranks("tuner_bodies.serve", 2, paced_hosts, environment(log)) as ranks:
        log.append_plan(back_and_forth(10).to_bytes(), name="usual", collective="AllReduce")
        while (found := settle(ranks))["chosen"] != "usual":
            pass
        assert found["settled"] is None

        log.append_plan(back_and_forth(2).to_bytes(), name="tune/good", collective="AllReduce", score="-5")
        found = until_measured("tune/good")
        assert (found["chosen"], measured(found)) == ("tune/good", {"usual", "tune/good"})

        log.append_plan(back_and_forth(40).to_bytes(), name="tune/poor", collective="AllReduce", score="5")
        assert until_measured("tune/poor")["chosen"] == "tune/good"

        log.append(kind="removal", name="tune/good")
        assert settle(ranks, position=log.position)["chosen"] == "usual"
