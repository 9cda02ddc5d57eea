"""What a rank does when the store does not remove the key that it has read."""

from __future__ import annotations

from typing import Any

import pytest

dist = pytest.importorskip("torch.distributed", reason="torch is not installed: pip install torch")

from theseus_py.torch.tickets import take_from_rank_0  # noqa: E402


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
