"""The cluster check's advice, its page and its JSON file."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from benchmarks.healing.cluster_check import ModelledControl, Pages, modelled
from theseus_py.check.cluster.advice import HOST_MEMORY, VERDICTS, conclude
from theseus_py.check.cluster.hosts import Gpu, Host
from theseus_py.check.cluster.page import page_of
from theseus_py.check.cluster.result import LIBRARIES, Result, Timing
from theseus_py.check.cluster.rounds import matchings
from theseus_py.check.cluster.steps import check_cluster
from theseus_py.check.row import BAD, GOOD, LEFT_OUT, Row
from theseus_py.finding import Finding

STORED = Path(__file__).with_name("cluster-check-1.json")


def concluded(verdicts, **fields):
    hosts = [Host(f"node{host}.example.org", [host], f"node{host}", gpus=[Gpu("H100", "pci", 90)]) for host in range(3)]
    passed = dict.fromkeys((HOST_MEMORY, VERDICTS, *LIBRARIES), GOOD)
    parts = [Row(LIBRARIES.get(part, part), "", verdict) for part, verdict in (passed | verdicts).items()]
    result = Result(theseus="0", time=0, hosts=hosts, parts=parts, **fields)
    conclude(result)
    return result


@pytest.mark.parametrize(
    ("verdicts", "command", "passed"),
    [
        ({}, "theseus run -- PROGRAM", True),
        ({"kernels": BAD}, "theseus run -- PROGRAM", False),
        ({"plugin": BAD}, "theseus run --watch -- PROGRAM", False),
        ({"nccl": LEFT_OUT, "plugin": LEFT_OUT}, "theseus run -- PROGRAM", True),
        ({"nccl": BAD, "plugin": BAD}, "", False),
        ({HOST_MEMORY: BAD, "plugin": LEFT_OUT, "kernels": LEFT_OUT}, "theseus run --watch -- PROGRAM", False),
        ({HOST_MEMORY: BAD, "nccl": BAD}, "", False),
    ],
)
def test_the_command_relies_only_on_what_has_passed(verdicts, command, passed):
    result = concluded(verdicts)
    assert (result.command, result.passed, result.exclude) == (command, passed, [])


@pytest.mark.parametrize(("seconds", "verdict", "tunes"), [(0.5, GOOD, True), (0.95, GOOD, False), (0.5, BAD, False)])
def test_tuning_is_suggested_for_kernels_that_are_right_and_faster(seconds, verdict, tunes):
    timings = [Timing("all_reduce", 1 << 20, 3, {"plugin": 1.0, "kernels": seconds})]
    assert ("--tune" in concluded({VERDICTS: verdict}, timings=timings).reason) == tunes


def test_only_faults_exclude_a_host_and_by_slurms_name_for_it():
    findings = [Finding("a", "note", "", "node0.example.org"), Finding("b", "fault", "", "node2.example.org")]
    result = concluded({}, findings=findings)
    assert (result.exclude, result.passed) == (["node2"], False)


def test_a_file_of_version_1_has_all_that_is_written_today():
    result = msgspec.json.decode(STORED.read_bytes(), type=Result)
    assert json.loads(msgspec.json.encode(result)) == json.loads(STORED.read_bytes())
    page = page_of(result)
    assert result.exclude and f"--exclude={','.join(result.exclude)}" in page
    assert all(title in page for title in ("What to repair", "NICs and GPUs", "Libraries side by side"))


def test_names_stay_text_on_the_page():
    result = msgspec.json.decode(STORED.read_text().replace("host1", "<script>x</script>"), type=Result)
    assert "<script" not in page_of(result) and "&lt;script&gt;" in page_of(result)


def test_256_hosts_take_the_same_steps_as_8_and_their_faults_are_found():
    (few, _, _), (many, result, _) = modelled(8), modelled(256)
    assert many.steps == few.steps
    assert (result.error, result.exclude) == ("", ["host1", "host2"])
    assert [(each.kind, each.nic or each.gpu) for each in result.findings] == [
        ("nic_slow", "ib1"),
        ("gpu_slow", "gpu0"),
    ]


def checked(spoil):
    """16 modelled hosts, of which host1 and host2 are slow. `spoil` changes the rows of a host's part."""

    class Spoilt(ModelledControl):
        def run(self, step, seconds):
            outcomes = super().run(step, seconds)
            for (host, part), outcome in zip(step, outcomes, strict=True):
                spoil(host, part, outcome.rows)
            return outcomes

    result = check_cluster(Spoilt(16), 45, Pages())
    assert not result.error
    return result, {(each.kind, each.host) for each in result.findings if each.host not in ("host1", "host2")}


def test_a_host_whose_gpus_run_out_of_time_in_every_attempt_does_not_pass():
    def spoil(host, part, rows):
        if part.function == "alone" and host == 7:
            rows[1:] = [Row("", "", BAD, note="killed after 90 s")]

    assert checked(spoil)[1] == {("gpu_fails", "host7")}


def test_a_nic_whose_partners_have_no_link_gets_another_and_is_not_named():
    partners = {sum(pair) - 5 for pairs in matchings(16) for pair in pairs if 5 in pair}

    def spoil(host, part, rows):
        if part.function == "nics" and host in partners:
            rows[0].values["nics"][3]["is_down"] = True

    result, found = checked(spoil)
    assert found == {("link_down", f"host{host}") for host in partners - {1, 2}}
    assert result.hosts[5].nics[3].sends > 0


def test_a_nic_behind_a_small_mtu_is_named_once_and_fails_no_partner():
    """The transport finds the smaller MTU by itself, so such a NIC would pass with some partners and not others."""
    measured = set()

    def spoil(host, part, rows):
        if part.function == "exchange":
            for ours, theirs, address, mtu in part.arguments["targets"]:
                other = int(address.rpartition(".")[2]) - 1
                arrived = 1500 if ours == "ib3" and 7 in (host, other) else mtu
                rows[0].values["largest"].append([f"host{other}", theirs, ours, arrived, True])
        elif part.module.endswith("pair"):
            measured.add((host, part.arguments["nic"]))

    assert checked(spoil)[1] == {("path_mtu", "host7")}
    assert {(host, f"ib{nic}") for host in range(16) for nic in range(8)} - measured == {(7, "ib3")}


def test_one_timeout_with_its_only_partner_does_not_name_a_nic():
    _, *others = (sum(pair) - 5 for pairs in matchings(16) for pair in pairs if 5 in pair)
    timeouts = [Row("", "", BAD, note="Timeout")]

    def spoil(host, part, rows):
        if part.function == "nics" and host in others:
            rows[0].values["nics"][3]["is_down"] = True
        if part.module.endswith("pair") and (host, part.arguments["nic"]) == (5, "ib3") and timeouts:
            rows[:] = [timeouts.pop()]

    assert checked(spoil)[1] == {("link_down", f"host{host}") for host in set(others) - {1, 2}}
    assert not timeouts


@pytest.mark.parametrize(("mtu", "rounds", "expected"), [(4200, (0, 1), set()), (1500, (0,), {("wrong_mtu", "host5")})])
def test_bad_paths_are_tried_again_one_at_a_time_unless_a_fault_explains_them(mtu, rounds, expected):
    """Of the measurements of one NIC, those in `rounds` are slow."""
    tries = []

    def spoil(host, part, rows):
        if part.function == "nics" and host == 5:
            rows[0].values["nics"][3]["mtu"] = mtu
        if part.module.endswith("pair") and (host, part.arguments["nic"]) == (5, "ib3"):
            if len(tries) in rounds or (expected and len(tries) >= 3):
                rows[0].values["rate"] /= 10
            tries.append(part)

    result, found = checked(spoil)
    retries = 0 if expected else len(rounds)
    assert found == expected and len(tries) == 3 + retries
    assert f"in {5 + retries} rounds" in result.row_of("NICs").what


def test_a_stray_path_of_a_miscabled_nic_says_nothing_about_mtus():
    def spoil(host, part, rows):
        if part.function == "exchange":
            if host == 7:
                rows[0].values["heard"]["ib3"] = {"10.4.0.0/16": 15}
            for ours, theirs, address, mtu in part.arguments["targets"]:
                other = int(address.rpartition(".")[2]) - 1
                arrived = 1500 if (other, ours, host) == stray else mtu
                rows[0].values["largest"].append([f"host{other}", theirs, ours, arrived, True])

    stray = 7, "ib3", next(sum(pair) - 7 for pair in matchings(16)[0] if 7 in pair)
    assert checked(spoil)[1] == {("miscabled", "host7")}


def test_the_gpus_that_several_processes_see_are_checked_once():
    checks = []

    class TwoOnEachHost(ModelledControl):
        def gather(self, own, kind):
            gathered = super().gather(own, kind)
            return gathered[:4] * 2 if kind == tuple[str, str] else gathered

        def run(self, step, seconds):
            checks.extend(rank for rank, part in step if part.function == "on_own_gpus")
            return super().run([(rank % 4, part) for rank, part in step], seconds)

    result = check_cluster(TwoOnEachHost(8), 45, Pages())
    assert (result.error, result.exclude, checks) == ("", ["host1", "host2"], [0, 3])


@pytest.mark.parametrize(
    ("hosts", "failures", "why", "expected"),
    [
        ([7], 1, "killed after 90 s", set()),
        ([7], 2, "killed after 90 s", {("gpu_fails", "host7")}),
        ([7], 9, "no pinned memory", {("gpu_fails", "host7")}),
        (range(16), 9, "no pinned memory", {("gpu_fails", "")}),
    ],
)
def test_failed_measurements_of_gpus_name_a_host_only_if_it_is_at_fault(hosts, failures, why, expected):
    left = dict.fromkeys(hosts, failures)

    def spoil(host, part, rows):
        if part.function == "alone" and left.get(host):
            left[host] -= 1
            rows[:] = [Row("", "", BAD, note=why)]

    assert checked(spoil)[1] == expected
