"""NumPy arrays that overlap give the right result or an error that says so. All ranks are driven by this thread."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pytest

import theseus_py
from theseus_py import Communicator
from theseus_py.errors import InvalidArgument


@pytest.fixture
def pair() -> Iterator[list[Communicator]]:
    communicators = theseus_py.init_all(2, host_memory=True)
    yield communicators
    for communicator in communicators:
        communicator.abort()


@pytest.mark.parametrize(
    "call",
    [
        lambda rank, x: rank.all_reduce(x[:4], x[1:5]),
        lambda rank, x: rank.reduce(x[:4], x[1:5], root=0),
        lambda rank, x: rank.all_gather(x[1:3], x[:4]),
        lambda rank, x: rank.reduce_scatter(x[:4], x[2:4]),
        lambda rank, x: rank.gather(x[2:4], x[:4], root=0),
        lambda rank, x: rank.scatter(x[:4], x[1:3], root=0),
        lambda rank, x: rank.all_to_all(x, x),
        lambda rank, x: rank.all_to_all_v(x, [3, 5], x, [3, 5]),
        lambda rank, x: rank.all_to_all_v(x[:4], [1, 3], x[3:], [1, 4]),
    ],
)
def test_a_call_whose_buffers_overlap_is_refused_unless_it_is_in_place(pair, call):
    with pytest.raises(InvalidArgument, match="overlap"):
        call(pair[0], np.arange(8))


@pytest.mark.parametrize(
    "calls",
    [
        lambda rank, x: (rank.send(x, 1), rank.recv(x, 1)),
        lambda rank, x: (rank.recv(x[:5], 1), rank.recv(x[4:], 1)),
        lambda rank, x: (rank.all_reduce(x), rank.send(x[:1], 1)),
    ],
)
def test_calls_of_a_group_that_would_race_are_refused_and_none_runs(pair, calls):
    with pytest.raises(InvalidArgument, match="overlaps that of an earlier call"), theseus_py.group():
        calls(pair[0], np.arange(8))


def test_a_group_may_read_an_array_twice_and_reduce_it_in_turn(pair):
    sent, received, sums = np.arange(8), np.zeros((2, 8), int), np.ones((2, 8), int)
    with theseus_py.group():
        for rank, communicator in enumerate(pair):
            communicator.send(sent, 1 - rank)
            communicator.recv(received[rank], 1 - rank)
            communicator.all_reduce(sums[rank])
            communicator.all_reduce(sums[rank])
    assert (received == sent).all()
    assert (sums == 4).all()
