"""How ranks get rank 0's answer from the store."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

dist = pytest.importorskip("torch.distributed", reason="torch is not installed: pip install torch")

from theseus_py.torch.tickets import answering, arrive, ask, take_from_rank_0  # noqa: E402


class Store:
    def __init__(self, delete_key: Any) -> None:
        held = dist.HashStore()
        held.set("key", "value")
        self.wait, self.get, self.delete_key = held.wait, held.get, delete_key


def failing(error: Exception) -> Store:
    def delete_key(key: str) -> None:
        raise error

    return Store(delete_key)


def test_a_store_need_not_delete_keys() -> None:
    class WithoutDelete(dist.Store):
        pass

    for store in (Store(WithoutDelete().delete_key), failing(NotImplementedError())):
        assert take_from_rank_0(store, "key", 60) == b"value"


@pytest.mark.parametrize("kind", [RuntimeError, dist.DistNetworkError, dist.DistStoreError])
def test_any_other_failure_is_reported(kind: type[Exception]) -> None:
    with pytest.raises(dist.DistBackendError, match="the store failed: connection reset"):
        take_from_rank_0(failing(kind("connection reset")), "key", 60)


def test_only_the_newer_of_two_waiting_processes_gets_the_answer():
    store, asking = dist.HashStore(), []
    with ThreadPoolExecutor(2) as threads:
        for count in (1, 2):
            asking.append(threads.submit(ask, store, 1, arrive(store, 1), 60))
            while store.add("theseus/tickets", 0) < count:
                time.sleep(0.001)
        with answering(store, 2, b"an id"):
            assert asking[1].result() == b"an id"
            assert "its newer process" in str(asking[0].exception())


def test_rank_0_writes_nothing_to_a_file_store_while_it_waits(tmp_path):
    store = dist.PrefixStore("group", dist.FileStore(str(tmp_path / "store"), -1))
    with answering(store, 2, b"first"):
        store.wait(["theseus/seat/0"])
        before = (tmp_path / "store").read_bytes()
        time.sleep(0.05)  # for some of its polls
    assert (tmp_path / "store").read_bytes() == before
    with answering(store, 2, b"second"):
        assert ask(store, 1, arrive(store, 1), 60) == b"second"
