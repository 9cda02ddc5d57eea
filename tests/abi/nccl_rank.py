"""What the cases of process_group_nccl.py share: the emulated CUDA runtime, and a rank's tensors."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator
from datetime import timedelta

import torch
import torch.distributed as dist

WAIT_LIMIT = timedelta(seconds=60)
BACKEND = os.environ.get("BACKEND", "nccl")
IS_NCCL2 = os.environ.get("IS_NCCL2") == "1"


class Cuda:
    """The emulated runtime's own functions."""

    def __init__(self) -> None:
        """Find it: it is preloaded."""
        self.library = ctypes.CDLL(None)
        self.library.fake_skipped_launches.restype = ctypes.c_long

    @contextlib.contextmanager
    def untouched(self) -> Iterator[None]:
        """Fail where a kernel was launched: it did not run, so the results mean nothing."""
        before = self.library.fake_skipped_launches()
        yield
        assert self.library.fake_skipped_launches() == before, "a CUDA kernel was launched, which the fake does not run"

    def hold(self, held: bool) -> None:
        """If `held`, keep events that are recorded from now on from completing, as a kernel that does not end does."""
        if held:
            self.library.fake_hold_events()


CUDA = Cuda()


class Rank:
    """This rank, and how its tensors are made and checked."""

    def __init__(self, rank: int, ranks: int, store: str) -> None:
        """Remember who this is; each rank has a device of its own."""
        self.rank, self.ranks, self.store = rank, ranks, store
        self.polled = os.environ.get("TORCH_NCCL_USE_COMM_NONBLOCKING") == "1"
        self.device = torch.device("cuda", rank)
        torch.cuda.set_device(self.device)

    def join(self, *, eager: bool = False, timeout: timedelta = WAIT_LIMIT) -> None:
        """Make the default group; eager ones have their communicator at once."""
        store = dist.FileStore(self.store, self.ranks)
        device = {"device_id": self.device} if eager else {}
        dist.init_process_group(BACKEND, store=store, rank=self.rank, world_size=self.ranks, timeout=timeout, **device)

    def values(self, rank: int, count: int, kind: torch.dtype = torch.float32, salt: int = 0) -> torch.Tensor:
        """What a rank puts in, on the CPU: small whole numbers, which every type holds exactly."""
        return ((torch.arange(count) * 7 + rank * 3 + salt) % 5 + 1).to(kind)

    def mine(self, count: int, kind: torch.dtype = torch.float32, salt: int = 0) -> torch.Tensor:
        """This rank's, on its device."""
        return self.values(self.rank, count, kind, salt).to(self.device)

    def all(self, count: int, kind: torch.dtype = torch.float32, salt: int = 0) -> torch.Tensor:
        """Every rank's, one a row, on the CPU."""
        return torch.stack([self.values(rank, count, kind, salt) for rank in range(self.ranks)])

    def room(self, count: int, kind: torch.dtype = torch.float32) -> torch.Tensor:
        """Room for results on the device; what it holds is none of them."""
        return torch.empty(count, dtype=kind, device=self.device)


def check(actual: torch.Tensor, expected: torch.Tensor) -> None:
    """Fail unless equal."""
    torch.testing.assert_close(actual.cpu(), expected, rtol=0, atol=0)
