"""The exchange of the unique id between the ranks of a launch: malformed input, secrets, and causes of failure."""

from __future__ import annotations

import contextlib
import os
import random
import secrets
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest
from unit.python.malformed import variants

from theseus_py import id_exchange, launch
from theseus_py.errors import InvalidArgument, InvalidUsage, RemoteError, SystemError_, TheseusError, Timeout
from theseus_py.id_exchange import Exchange, ask, serve

WAIT_LIMIT = 60.0
ID = bytes(range(128))


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as threads:
        yield threads


@pytest.fixture
def first() -> Exchange:
    """Rank 0 of two, at a free port."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1] - 1
    deadline = time.monotonic() + WAIT_LIMIT
    return Exchange(secrets.token_hex(8), 1, 0, 2, False, "127.0.0.1", port, deadline, b"the launcher's secret")


def connect(exchange: Exchange) -> socket.socket:
    while True:
        try:
            return socket.create_connection(("127.0.0.1", exchange.port + 1), WAIT_LIMIT)
        except ConnectionRefusedError:
            assert time.monotonic() < exchange.deadline
            time.sleep(0.005)


def drain(connection: socket.socket) -> bytes:
    with connection.makefile("rb") as stream:
        return stream.read()


def test_malformed_requests_and_silent_connections_get_no_id(pool: ThreadPoolExecutor, first: Exchange) -> None:
    served = pool.submit(serve, first, lambda: ID)
    request = id_exchange._REQUEST.pack(first.name, 1, True, WAIT_LIMIT, bytes(16)) + bytes(32)
    with connect(first), connect(first):
        for data in variants(request, count=50):
            with connect(first) as connection, contextlib.suppress(OSError):
                connection.sendall(data)
                connection.shutdown(socket.SHUT_WR)
                assert ID not in drain(connection)
        assert not served.done()
        assert ask(replace(first, rank=1)) == served.result() == ID


def test_neither_secret_nor_id_is_sent_and_no_damaged_answer_is_taken(
    pool: ThreadPoolExecutor, first: Exchange
) -> None:
    second = replace(first, rank=1)
    served = pool.submit(serve, first, lambda: ID)
    connect(first).close()
    with socket.socket() as connection:
        _, transcript = id_exchange._request(second, connection, ("127.0.0.1", first.port + 1))
        connection.settimeout(WAIT_LIMIT)
        answers = drain(connection)
    assert served.result() == ID
    assert first.secret not in transcript + answers and ID not in answers
    taken = []
    for data in [answers, *(each for each in variants(answers) if len(each) < 4096)]:
        ours, theirs = socket.socketpair()
        with ours, contextlib.suppress(TheseusError, ConnectionError):
            with theirs:
                theirs.sendall(data)
            taken.append(id_exchange._await_id(second, ours, transcript, id_exchange._read_answer(second, ours)))
    assert set(taken) - {None} == {ID}


def test_an_address_that_resolves_late_is_waited_for(
    pool: ThreadPoolExecutor, first: Exchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve, failures = socket.getaddrinfo, iter(range(4))

    def late(host: str, *arguments: Any, **keywords: Any) -> Any:
        if host == "never.test" or next(failures, None) is not None:
            raise socket.gaierror(socket.EAI_NONAME, "not known")
        return resolve("127.0.0.1", *arguments, **keywords)

    monkeypatch.setattr(socket, "getaddrinfo", late)
    named = replace(first, address="late.test", all_local=True)
    served = pool.submit(serve, named, lambda: ID)
    assert ask(replace(named, rank=1)) == served.result() == ID
    with pytest.raises(InvalidArgument, match=r"never\.test.* cannot be resolved"):
        ask(replace(first, rank=1, address="never.test", deadline=time.monotonic()))


def test_a_rank_may_end_and_come_back(pool, first):
    three = replace(first, ranks=3)
    served = pool.submit(serve, three, lambda: ID)
    with connect(first) as probe, socket.socket() as ended:
        id_exchange._request(replace(three, rank=1), ended, probe.getpeername())
        id_exchange._read_answer(three, ended)
    assert [*pool.map(ask, (replace(three, rank=rank) for rank in (1, 2))), served.result()] == [ID] * 3


@pytest.mark.parametrize("comes_back", [True, False])
def test_rank_0_may_end_and_come_back(pool, first, monkeypatch, comes_back):
    monkeypatch.setattr(id_exchange, "_restart_seconds", lambda: WAIT_LIMIT * comes_back)
    with contextlib.closing(id_exchange._Server(first)) as ending:
        ending.listen()
        asked = pool.submit(ask, replace(first, rank=1))
        ending.gather(first.deadline)
    if comes_back:
        assert serve(first, lambda: ID) == asked.result() == ID
    else:
        assert "rank 0 ended while it waited for the other ranks, and has not come back" in str(asked.exception())


def test_a_second_rank_0_fails_both(pool: ThreadPoolExecutor, first: Exchange) -> None:
    """Or two jobs without names would share out their ranks at random."""
    served = pool.submit(serve, first, lambda: ID)
    connect(first).close()
    for outcome in (pool.submit(serve, first, lambda: ID), served):
        with pytest.raises(InvalidUsage, match="two processes are rank 0"):
            outcome.result()


def test_a_disagreement_about_the_number_of_ranks_is_named_on_both_sides(
    pool: ThreadPoolExecutor, first: Exchange
) -> None:
    three = replace(first, ranks=3)
    served = pool.submit(serve, three, lambda: ID)
    connect(first).close()
    with pytest.raises(Timeout, match="expects 3 ranks, and this one 2"):
        ask(replace(first, rank=1, deadline=time.monotonic()))
    for outcome in (pool.submit(ask, replace(three, rank=2, deadline=time.monotonic())), served):
        with pytest.raises(Timeout, match=r"ranks \[1\] did not ask.*expects 2 ranks, and this one 3"):
            outcome.result()


def test_a_rank_0_without_an_id_tells_the_others_why(
    pool: ThreadPoolExecutor, first: Exchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create() -> bytes:
        raise SystemError_("no network interface matches")

    monkeypatch.setattr(id_exchange, "_REPORT_SECONDS", WAIT_LIMIT)
    served = pool.submit(serve, first, create)
    with pytest.raises(RemoteError, match="rank 0 could not start: no network interface"):
        ask(replace(first, rank=1))
    assert isinstance(served.exception(), SystemError_)


def test_any_environment_gives_a_place_or_an_error_of_ours() -> None:
    rng = random.Random(0)
    names = {name for each in launch._LAUNCHERS for name in (each.rank, each.ranks, each.local_ranks, *each.jobs)}
    names |= {"MASTER_ADDR", "MASTER_PORT", "SLURM_STEP_NODELIST", "THESEUS_JOB_ID", "THESEUS_JOIN_SECRET"}
    odd = ["", " ", "-1", "9" * 5000, "²", "n[", "[,]", "2(x", os.fsdecode(b"\xff"), "1e3"]
    places = 0
    for _ in range(3000):
        environ = {name: rng.choice(odd if rng.random() < 0.2 else "1234") for name in rng.sample(sorted(names), 12)}
        with contextlib.suppress(InvalidArgument, InvalidUsage):
            place = launch.discover(environ)
            assert 0 <= place.rank < place.ranks and (place.port is None or 0 < place.port < 65536)
            places += 1
    assert places > 100
    with pytest.raises(InvalidArgument, match="at most 65536"):
        launch.exchange_unique_id(launch.discover({"RANK": "0", "WORLD_SIZE": str(10**12)}), lambda: ID)


@pytest.mark.parametrize(
    ("nodes", "name"),
    [("a,b", "a"), ("gpu[07-09,12],cpu1", "gpu07"), ("r[1-2]n[03,05]", "r1n03"), ("n[8-9]-ib,m", "n8-ib")],
)
def test_rank_0_is_on_the_first_node_of_slurms_list(nodes: str, name: str) -> None:
    assert launch.discover({"SLURM_PROCID": "1", "SLURM_NTASKS": "2", "SLURM_STEP_NODELIST": nodes}).address == name


def test_a_place_does_not_show_the_secret() -> None:
    place = launch.discover({"RANK": "0", "WORLD_SIZE": "2", "THESEUS_JOIN_SECRET": "hunter2"})
    assert place.secret == b"hunter2" and "hunter2" not in repr(place)
