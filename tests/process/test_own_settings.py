"""Settings belong to a communicator, and its ranks fail only the calls on which they disagree."""

import contextlib
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy as np
import pytest

import theseus_py
from theseus_py.errors import InvalidArgument, InvalidUsage, RemoteError, Timeout

VALUES = np.random.default_rng(0).standard_normal((4, 50_000), "float32")
TREE = (VALUES[0] + VALUES[1]) + (VALUES[2] + VALUES[3])


def on_all(function, items):
    with ThreadPoolExecutor(len(items)) as threads:
        return list(threads.map(function, items))


@contextlib.contextmanager
def ranks_with(*options):
    with theseus_py.options(**options[0]):
        unique_id = theseus_py.create_unique_id()

    def join(rank):
        with theseus_py.options(**options[rank]):
            return theseus_py.Communicator.init(unique_id, len(options), rank)

    ranks = on_all(join, range(len(options)))
    try:
        yield ranks
    finally:
        on_all(theseus_py.Communicator.abort, ranks)


def adds_as_tree(communicator):
    total = VALUES[communicator.rank].copy()
    communicator.all_reduce(total)
    return (total == TREE).all()


def test_each_communicator_keeps_what_was_set_when_it_was_made(monkeypatch):
    monkeypatch.setenv("THESEUS_DETERMINISTIC", "1")
    with ranks_with({}, {}, {}, {}) as first:
        monkeypatch.setenv("THESEUS_DETERMINISTIC", "tree")
        with ranks_with({}, {}, {}, {}) as second:
            assert not any(on_all(adds_as_tree, first)) and all(on_all(adds_as_tree, second))


def test_the_order_of_one_rank_holds_for_all_and_for_children():
    def child_adds_as_tree(parent):
        with parent.split(0) as child:
            return adds_as_tree(child)

    secret = {"join_secret": "of this group"}
    with ranks_with(secret, secret, secret, {"deterministic": "tree", **secret}) as ranks:
        assert all(on_all(adds_as_tree, ranks) + on_all(child_adds_as_tree, ranks))


@pytest.mark.parametrize("algos", [("Ring", "ring"), ("^NVLS", "ring"), ("", "ring"), ("ring,tree", "direct,ring")])
def test_ranks_use_an_algorithm_that_all_allow(algos):
    with ranks_with(*({"algo": each} for each in algos)) as ranks:
        assert [each.explain("all_reduce", 1).chosen for each in ranks] == ["ring"] * 2


@pytest.mark.parametrize(
    ("name", "values"), [("ALGO", ("allreduce:ring", "allreduce:tree")), ("DETERMINISTIC", ("1", "tree"))]
)
def test_a_real_disagreement_fails_only_its_calls(name, values):
    def calls(communicator):
        data = np.full(9, communicator.rank, np.float32)
        with pytest.raises(InvalidUsage, match=f"rank 1 has THESEUS_{name}={values[0]}, rank 2 has .*={values[1]}"):
            communicator.all_reduce(data)
        communicator.broadcast(data, root=2)
        communicator.barrier()
        return data[0]

    with ranks_with({}, *({name: each} for each in values)) as ranks:
        assert on_all(calls, ranks) == [2] * 3


@pytest.mark.parametrize(("name", "values"), [("SCHEDULING", ("hpds", "per-connection")), ("TUNE", (False, True))])
def test_a_difference_in_speed_is_only_a_warning(name, values, capfd):
    with ranks_with(*({name: each, "deterministic": "tree"} for each in values * 2)) as ranks:
        assert all(on_all(adds_as_tree, ranks))
    assert f"THESEUS_{name}" in capfd.readouterr().err


def output_of(program, **settings):
    command = [sys.executable, "-c", "import os, theseus_py\nfrom theseus_py import _core\n" + program]
    done = subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, timeout=120, check=True)
    return done.stdout + done.stderr


def test_a_secret_holds_although_the_program_removes_it_before_its_first_communicator():
    program = "_core.describe_settings()\ndel os.environ['THESEUS_JOIN_SECRET']\nprint(_core.join_secret())"
    assert "b'kept'" in output_of(program, THESEUS_JOIN_SECRET="kept")


def test_unsetting_a_setting_of_the_process_is_a_warning():
    make = "theseus_py.init_all(1)[0].destroy()\n"
    assert "THESEUS_NET has changed" in output_of(f"{make}del os.environ['THESEUS_NET']\n{make}", THESEUS_NET="tcp")


def test_each_job_hears_of_settings_that_their_communicator_sets_aside():
    program = "theseus_py.Communicator.init(bytes.fromhex('{}'), 2, {}).destroy()"
    unique_id = theseus_py.create_unique_id().hex()

    def job(rank):
        return output_of(program.format(unique_id, rank), THESEUS_JOB_ID=f"job{rank}", THESEUS_TUNE=str(rank))

    assert all("only some of its ranks have THESEUS_TUNE" in said for said in on_all(job, range(2)))


def test_a_timeout_is_an_option():
    with ranks_with({"timeout": timedelta(milliseconds=50)}, {}) as ranks, pytest.raises(Timeout):
        ranks[0].barrier()


def test_the_other_ranks_hear_of_a_mistyped_order(monkeypatch):
    monkeypatch.setenv("THESEUS_DETERMINISTIC", "trees")
    with (
        pytest.raises(RemoteError, match=r"rank 1 .*THESEUS_DETERMINISTIC=trees is none of 0, 1, tree"),
        ranks_with({"deterministic": 1}, {}),
    ):
        pass


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"nics": "eth0"}, "these are THESEUS_ALGO"),
        ({"timeout": "soon"}, "not a duration"),
        ({"algo": None}, "None"),
        ({"algo": "rnig"}, "no algorithm 'rnig'"),
    ],
)
def test_bad_options_are_refused_at_once(options, text):
    with pytest.raises(InvalidArgument, match=text), theseus_py.options(**options):
        pass
