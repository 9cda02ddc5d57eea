"""The first failure of a job, when the agents look for it, and the list that they keep."""

from dataclasses import replace as changed

import pytest
from msgspec.structs import replace
from unit.python.test_diagnosis import pairs

from theseus_py.agent.recording.findings import FindingList, low_priority_notes
from theseus_py.agent.recording.messages import Process, Pulse
from theseus_py.agent.recording.network import Findings, NetworkEvents
from theseus_py.agent.recording.watchdog import Watchdog
from theseus_py.diagnosis.failure import first_failure
from theseus_py.diagnosis.verdict import holding_up
from theseus_py.finding import Finding
from theseus_py.record import Event

DOWN = Finding("link_down", "fault", "eth1 is down", "b", "eth1")
WAIT = Finding("not_entered", "note", "rank 5 has not entered", "h1", ranks=(5,))
DIED = Finding("died", "failure", "rank 5 died", "h1", ranks=(5,))


def ended(endings, scene=None):
    """`endings`: the age and status by rank."""
    scene = scene or pairs()
    for rank, (age, status) in endings.items():
        scene.extra[rank] |= {"ended": age, "status": status}
    return scene


def waiting_for(absent, seconds):
    scene = pairs()
    for rank in set(range(8)) - {absent}:
        scene.block(rank, "world", seconds=seconds)
    return scene


@pytest.mark.parametrize(
    ("endings", "kind", "ranks", "words"),
    [
        ({5: (1.0, -9), 4: (0.9, -15), 0: (1.1, -6)}, "died", (5,), "SIGKILL"),
        ({5: (3.0, 1), 4: (2.9, -15), 0: (1.0, -9)}, "died", (5,), "status 1; its last call was request 3"),
        ({0: (4.0, 0), 5: (1.0, -11)}, "died", (5,), "SIGSEGV"),
        (dict.fromkeys(range(8), (1.0, -15)), "terminated", (), "SIGTERM"),
        (dict.fromkeys(range(8), (1.0, 1)), "died", (0,), "7 more ended alike"),
    ],
    ids=["reports are skewed", "the launcher kills the rest", "after a clean exit", "cancelled", "all raise"],
)
def test_the_first_failure_is_told_from_its_consequences(endings, kind, ranks, words):
    found = first_failure(ended(endings).evidence())
    assert (found.kind, found.ranks) == (kind, ranks) and words in found.text


@pytest.mark.parametrize("status", [0, None])
def test_a_quiet_end_is_a_failure_only_if_others_need_the_rank(status):
    assert first_failure(ended({5: (1.0, status)}).evidence()) is None
    assert first_failure(ended({5: (1.0, status)}, waiting_for(5, 0.5)).evidence()).ranks == (5,)


def test_an_abort_at_the_end_and_a_failure_that_the_job_has_survived_are_no_verdict():
    scene = pairs()
    scene.failure = "this communicator was aborted"
    assert first_failure(scene.evidence()) is None
    assert first_failure(ended({5: (100.0, -9)}).evidence(), since=90) is None


@pytest.mark.parametrize("held_up", [None, WAIT])
def test_a_rank_that_times_out_is_not_blamed_for_the_one_that_hangs(held_up):
    found = first_failure(ended({0: (1.0, -6)}, waiting_for(5, 600)).evidence(), held_up)
    assert (found.kind, found.host, found.ranks) == ("hang", "h1", (5,)) and "then rank 0" in found.text


def test_a_rank_that_dies_in_its_checkpoint_has_not_hung():
    assert first_failure(ended({5: (1.0, -9)}, waiting_for(5, 60)).evidence(), WAIT).kind == "died"


@pytest.mark.parametrize(("status", "kind", "ranks"), [(-9, "died", (0,)), (-15, "terminated", ())])
def test_a_kill_or_a_preemption_during_a_checkpoint_is_not_the_writers_hang(status, kind, ranks):
    found = first_failure(ended({0: (1.0, status)}, waiting_for(5, 9)).evidence(), WAIT)
    assert (found.kind, found.ranks) == (kind, ranks) and WAIT.text in found.text


def test_a_rank_whose_signal_is_not_known_comes_before_those_that_the_launcher_stops():
    assert first_failure(ended({5: (1.0, None), 4: (1.1, -15)}).evidence()).ranks == (5,)
    assert first_failure(ended({5: (3600.0, None), 4: (1.0, -11)}).evidence()).ranks == (4,)


def test_a_host_without_power_is_blamed_and_not_the_rank_that_times_out():
    scene = waiting_for(5, 600)
    (silent,) = holding_up(scene.evidence(1, unanswered=("h1",)))
    evidence = ended({0: (1.0, -6)}, scene).evidence(1, unanswered=("h1",))
    assert [first_failure(evidence, each).host for each in (silent, None)] == ["h1", ""]


def test_a_silent_host_may_have_failed_first():
    assert "host h1 did not answer" in first_failure(ended({0: (1.0, -6)}).evidence(1, unanswered=("h1",))).text


def test_a_mismatch_that_hangs_the_real_nccl_is_named():
    scene = waiting_for(5, 9)
    scene.profiled = True
    assert [(each.kind, each.severity) for each in holding_up(scene.evidence())] == [("not_entered", "note")]
    scene.block(5, "world", "AllGather")
    assert [(each.kind, each.ranks) for each in holding_up(scene.evidence())] == [("mismatch", (5,))]


class Clock:
    def __init__(self):
        self.now, self.watchdog = 0, Watchdog()

    def run(self, seconds, calling=False, answer=(None, [WAIT]), age=1e6, **more):
        """Returns the seconds after which the job was diagnosed."""
        asked = []
        for second in range(1, seconds + 1):
            self.now += 1
            process = Process(1, 0, is_calling=calling, newest_age=age)
            self.watchdog.take(self.now, {"a": Pulse("a", processes=(process,), **more)})
            if self.watchdog.is_due(self.now):
                self.watchdog.conclude(self.watchdog.question(self.now), *answer)
                asked.append(second)
        return asked


def test_a_pause_is_diagnosed_with_backoff_and_a_usual_one_only_once():
    job = Clock()
    assert job.run(100, calling=True) == []
    assert job.run(25) == [5, 10, 20] and job.watchdog.findings == [WAIT]
    assert job.run(5, calling=True) == [] == job.watchdog.findings
    assert job.run(25) == []


@pytest.mark.parametrize("sign", [{"steps": 1.0}, {"sent": 1e6}])
def test_replays_of_a_graph_are_progress(sign):
    assert Clock().run(100, **sign) == []


def test_a_verdict_stays_until_the_job_calls_a_new_communicator():
    job = Clock()
    job.run(10, calling=True)
    assert job.run(10, calling=True, failures=1, answer=(DIED, [])) == [1]
    assert job.run(100, failures=3) == [] and job.watchdog.findings == [DIED]
    assert job.run(1, calling=True, failures=3, age=1) == [] == job.watchdog.findings


def tell(findings, time, found, reporting=("b", "")):
    events = findings.events(time, found, reporting)
    for event in events:
        findings.hear(event)
    return [(each.what, each.finding.kind) for each in events]


def test_a_fault_is_told_once_and_outlasts_its_hosts_silence():
    findings = FindingList()
    assert tell(findings, 1, [DOWN]) == [("found", "link_down")]
    assert tell(findings, 99, [replace(DOWN, text="other figures")]) == [] == tell(findings, 200, [], ())
    assert tell(findings, 201, []) == [("cleared", "link_down")]


def test_a_new_leader_has_time_to_find_a_fault_again():
    findings = FindingList()
    findings.hear(*FindingList().events(1, [DOWN], ()))
    assert tell(findings, 100, []) == [] and tell(findings, 140, []) == [("cleared", "link_down")]


def test_a_verdict_replaces_its_wait_without_calling_it_resolved():
    findings = FindingList()
    tell(findings, 1, [WAIT])
    assert tell(findings, 2, [DIED]) == [("found", "died")] and findings.current == [DIED]


def test_a_flapping_fault_cannot_flood_the_record():
    findings = FindingList()
    assert sum(len(tell(findings, time, [DOWN] * (time % 2))) for time in range(36_000)) < 2000


@pytest.mark.parametrize(("known", "is_slow"), [(DOWN, True), (replace(DOWN, kind="shared", severity="note"), False)])
def test_what_the_host_knows_replaces_the_monitors_suspicions(known, is_slow):
    findings, its, other = FindingList(), {"host": "B", "nic": "eth1"}, {"host": "B", "nic": "eth0"}
    tell(findings, 1, [known])
    claims = Findings(slow=[its, other], causes=[{"nics": [its]}, {"nics": [other]}])
    left = changed(claims, slow=[its] * is_slow + [other], causes=claims.causes[1:])
    assert findings.unexplained(claims, {"B": "b"}, NetworkEvents()) == left


@pytest.mark.parametrize(
    ("kind", "health", "host", "is_told"),
    [("unsure", 0.5, "B", False), ("unsure", 0.1, "B", True), ("unsure", 0.5, "C", True), ("path", 0.5, "B", True)],
)
def test_a_shared_nic_explains_mere_suspects_among_the_other_nics_of_its_host(kind, health, host, is_told):
    findings, ends = FindingList(), [{"host": each, "nic": "eth0"} for each in ("A", host)]
    tell(findings, 1, [replace(DOWN, kind="shared", severity="note")])
    claims = Findings(causes=[{"kind": kind, "health": health, "nics": ends}])
    left = findings.unexplained(claims, {each: each.lower() for each in "ABC"}, NetworkEvents())
    assert left.causes == claims.causes * is_told


def test_a_low_priority_explains_slow_paths_but_no_dead_path_and_no_proven_nic():
    found = [{"kind": kind, "health": left} for kind, left in (("path", 0.1), ("path", 0.0), ("host", 0.1))]
    claims = Findings(slow=[{"host": "B", "nic": "eth1"}], causes=found)
    for yields, causes in ((False, claims.causes), (True, claims.causes[1:])):
        assert FindingList().unexplained(claims, {}, NetworkEvents(), yields=yields) == changed(claims, causes=causes)


def test_the_note_on_a_low_priority_names_the_slow_path():
    ends = [{"host": host, "host_name": host, "nic": "eth0", "address": "eth0"} for host in "ab"]
    (note,) = low_priority_notes({"kind": "path", "health": left, "nics": ends} for left in (0.0, 0.1))
    assert "from eth0 of host a to eth0 of host b carries 10%" in note.text and "LEVELLER" in note.text


def test_a_detour_around_suspects_is_told_once_it_has_gained():
    network, suspected = NetworkEvents(), Findings(True, published={7: 0.5}, healing=1)
    network.hear(Event(0.0, "network", "one of these two NICs"))
    assert network.events(1.0, suspected, {}, {}, ()) == []
    (healed,) = network.events(2.0, changed(suspected, gained={7}), {}, {}, ())
    assert (healed.what, healed.nic) == ("healed", "")
