"""Which probes the leader can afford, on a scripted clock."""

from collections import Counter

import pytest

from theseus_py.agent.monitors.probe_budget import BURST_SECONDS, LASTING_SHARE, SEARCH_SECONDS, ProbeBudget
from theseus_py.agent.peers.probe import PROBE_SECONDS
from theseus_py.healing.blame import flow_between
from theseus_py.healing.health import Monitor

ONE, OTHER = flow_between((0, 0), (1, 0)), flow_between((2, 1), (3, 1))
RATE = 1e5  # so slow that a probe takes all its time
COST = PROBE_SECONDS / 2  # beside as much other traffic
LEAST = 0.25


def probe(budget, seconds, wanted, marked, others=(RATE, RATE), speed=0.0, rate=RATE):
    """Counts the probes that begin. Without `others`, they have references and no results."""
    begun = Counter()
    for now in seconds:
        for flow in budget.allow(now, wanted, marked, LEAST):
            begun[flow] += 1
            budget.begin(now, flow, has_reference=others is None, speed=speed)
            if others is not None:
                budget.finish(now, flow, rate, others)
    return begun


def test_probes_without_a_result_are_charged_too():
    budget = ProbeBudget()
    probe(budget, [0], [ONE], {})
    begun = probe(budget, range(1, 1000), [ONE], {}, None)
    assert BURST_SECONDS < COST * begun[ONE] <= BURST_SECONDS + PROBE_SECONDS + 1000 * LASTING_SHARE


@pytest.mark.parametrize("last_rate", [1e9, 1.0])
@pytest.mark.parametrize(("others", "cost"), [(None, 2 * COST), ((2 * RATE, 0), COST)], ids=["crowded", "timed out"])
def test_they_keep_to_their_share_although_the_last_result_cost_nothing(last_rate, others, cost):
    budget = ProbeBudget()
    probe(budget, [0], [ONE], {}, rate=last_rate)
    first = range(1, int(SEARCH_SECONDS))
    assert probe(budget, first, [ONE], {}, others, speed=RATE, rate=0)[ONE] == len(first)
    probe(budget, range(first.stop, 100), [ONE], {}, others, speed=RATE, rate=0)
    begun = probe(budget, range(100, 1100), [ONE], {}, others, speed=RATE, rate=0)
    assert 0 < cost * begun[ONE] <= PROBE_SECONDS + 1000 * LASTING_SHARE


@pytest.mark.parametrize(("health", "is_new"), [(0.3, True), (0.4, False)])
def test_a_far_lower_mark_gets_a_search_of_its_own_but_only_once(health, is_new):
    budget = ProbeBudget()
    probe(budget, range(0, 20, 3), [ONE], {(0, 0): 0.5})
    assert (probe(budget, range(20, 24), [ONE], {(0, 0): health})[ONE] == 4) == is_new
    probe(budget, [30], [ONE], {(0, 0): health})
    assert probe(budget, range(34, 38), [ONE], {(0, 0): health})[ONE] <= 1


def test_a_marked_nic_and_a_suspect_take_turns():
    budget, marked = ProbeBudget(), {(0, 0): 0.5}
    probe(budget, range(100), [ONE, OTHER], marked)
    begun = probe(budget, range(100, 1000), [ONE, OTHER], marked)
    assert begun[OTHER] > 0 and abs(begun[ONE] - begun[OTHER]) <= 1


def test_a_nic_is_probed_freely_once_plans_leave_it_out():
    budget = ProbeBudget()
    probe(budget, range(100), [ONE], {})
    assert probe(budget, range(100, 110), [ONE], {(0, 0): 0.1}, (0, RATE))[ONE] == 10
    probe(budget, range(110, 1000), [ONE], {(0, 0): 0.1}, (0, RATE))
    assert probe(budget, range(1000, 1010), [OTHER], {(0, 0): 0.1})[OTHER] == 10


def test_a_very_slow_nic_that_the_job_still_uses_is_not():
    budget = ProbeBudget()
    probe(budget, range(100), [ONE], {})
    assert COST * probe(budget, range(100, 130), [ONE], {(0, 0): 0.1})[ONE] <= BURST_SECONDS  # the new fault's search
    assert probe(budget, range(130, 140), [ONE], {(0, 0): 0.1})[ONE] <= 2


def test_a_long_search_leaves_its_savings_to_the_next_fault():
    budget = ProbeBudget()
    assert probe(budget, range(0, 12, 2), [ONE], {})[ONE] == 6
    assert not probe(budget, range(16, 34), [ONE], {})
    assert probe(budget, range(34, 36), [ONE, OTHER], {})[OTHER] == 2
    assert probe(budget, range(60, 63), [ONE], {})[ONE] == 3


def test_a_search_that_has_named_its_nic_leaves_its_savings_to_the_next_fault_there():
    budget, marked = ProbeBudget(), {(0, 0): 0.5}
    probe(budget, range(0, 12, 2), [ONE], marked)
    assert not budget.allow(16, [ONE], marked, LEAST, named=marked)
    assert probe(budget, range(17, 22), [ONE], marked)[ONE] == 5


def test_a_nic_that_seems_to_recover_again_and_again_buys_no_more_probes():
    budget, begun = ProbeBudget(), Counter()
    probe(budget, range(100), [ONE], {})
    for now in range(100, 1100):
        budget.refund(now, (0, 0), 0)
        begun += probe(budget, [now], [ONE], {(0, 0): 0.5})
    assert 0 < COST * begun[ONE] <= 2 * PROBE_SECONDS + 1000 * LASTING_SHARE


@pytest.mark.parametrize("is_relieved_for_good", [False, True])
def test_a_named_nic_keeps_its_mark_without_probes_while_the_net_plugin_relieves_it(is_relieved_for_good):
    nic = (1, 1)
    monitor = Monitor(4, 4, 25e6, health={nic: 0.125}, probing=True)
    monitor.inherit({nic: (0, 1)})

    def wants_probes(now, relieved, rate=3e6, backlog=0.2):
        flows = {(src, dst, rail): (25e6, 1.0) for src, dst in ((0, 1), (1, 2), (2, 3), (3, 0)) for rail in range(4)}
        monitor.note_relieved(now, relieved)
        monitor.step(now, flows | dict.fromkeys([(0, 1, 1), (1, 2, 1)], (rate, backlog)))
        return bool(monitor.probes)

    end = 300 if is_relieved_for_good else 60
    assert not any(wants_probes(now / 50, [nic], rate=0.0, backlog=1.0) for now in range(200))
    assert not any(wants_probes(now, [nic]) for now in range(4, end))
    assert any(wants_probes(end + now / 50, [nic] * is_relieved_for_good) for now in range(150))
    assert monitor.marked == {nic: 0.125}
