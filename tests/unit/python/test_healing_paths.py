"""What single probes are taken to show. The numbers were measured on the virtual cluster, beside a running job."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from theseus_py.healing.blame import Nic
from theseus_py.healing.causes import Causes
from theseus_py.healing.paths import AGAIN_SECONDS, Paths, Probe
from theseus_py.healing.slow_paths import SlowPaths
from theseus_py.healing.suspicion import Suspicion

PATH = (0, 0), (1, 2)


@pytest.mark.parametrize(
    ("rate", "others", "is_slow"), [(0.3, 0.48, False), (0.38, 0.36, False), (0.1, 0.48, True), (0.38, 0.0, True)]
)
def test_a_probe_that_a_busy_partner_holds_back_counts_against_no_nic(
    rate: float, others: float, is_slow: bool
) -> None:
    paths = Paths(np.arange(1, 7).reshape(2, 3))
    paths.take_probe(0.0, PATH, Probe(rate, others_at_source=others))
    assert paths.readings[PATH].is_firm == is_slow
    suspicion = Suspicion(0.0, left=0.0)  # of an idle NIC whose peer is dead
    suspicion.take_probe(1, rate, rate, others)
    assert suspicion.is_refuted != is_slow


def test_many_marks_are_examined_a_few_at_a_time_and_all_in_turn() -> None:
    hosts = 64
    ids = np.arange(1, 2 * hosts + 1).reshape(hosts, 2)
    paths = Paths(ids)
    for host, step in itertools.product(range(hosts), (1, 2)):
        paths.connect((host, 0), ((host + step) % hosts, 0))
    causes, marked = Causes(ids, paths, shared=True), {(host, 0): 0.125 for host in range(hosts)}
    probed: set[Nic] = set()
    for second in range(60):
        causes.update(second, marked)
        assert 0 < len(causes.probes) <= hosts // 4
        probed.update(*causes.probes)
    assert probed >= marked.keys()


def test_a_probe_that_times_out_behind_a_slow_path_shows_no_broken_one():
    paths, there = Paths(np.arange(1, 5).reshape(2, 2)), ((0, 1), (1, 1))
    paths.take_probe(0.0, there, Probe(0.1))
    for now, is_broken in ((1.0, False), (14.0, True)):
        paths.want(now, ())
        for path in (there, there[::-1]):
            paths.take_probe(now, path, Probe(0.0))
            assert paths.is_broken(path) == is_broken


def test_a_control_that_has_waited_is_not_replaced_by_one_with_a_marked_nic():
    paths, control = Paths(np.arange(1, 5).reshape(2, 2)), ((0, 1), (1, 0))
    paths.connect(*control)
    for now in (0.0, 3.0):
        paths.want(now, [control])
        assert paths.control(((0, 1), 0), {(1, 1)}) == control


def test_a_nic_is_not_excused_for_outrunning_a_starved_probe():
    paths, nic = Paths(np.arange(1, 5).reshape(2, 2)), (1, 1)
    for now, (partner, rate) in enumerate([((0, 0), 0.1), ((0, 1), 0.5), ((0, 0), 0.5)]):
        paths.take_probe(now, (nic, partner), Probe(rate))
    assert set(paths.against((nic, 0))) == {(0, 0), (0, 1)}


@pytest.mark.parametrize(("others", "is_repeated"), [(0.85, False), (0.2, True)])
def test_a_probe_of_nics_that_the_job_fills_is_not_repeated_at_once(others, is_repeated):
    ids = np.arange(1, 7).reshape(2, 3)
    paths = Paths(ids)
    slow_paths = SlowPaths(ids, paths)
    for now in (0.0, 1.5):
        paths.take_flow(now, 0.0, PATH, 0.1, (0.3, 0.3), ())
    for way, nic in enumerate(PATH):
        paths.show((nic, way), 1.6, 1.0)
    paths.take_probe(2.0, PATH, Probe(0.1, others, others))
    slow_paths.update(2.1, ())
    assert (PATH in slow_paths.probes) == is_repeated
    slow_paths.update(2.0 + AGAIN_SECONDS, ())
    assert PATH in slow_paths.probes
