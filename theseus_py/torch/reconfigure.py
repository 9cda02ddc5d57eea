"""torch's reconfigure interface, for both adapters: handles, and joining the group that a list of them describes.

A handle holds the addresses of its process (csrc/process_group/reconfiguration.h), and the process of the first handle
serves the rendezvous. No store takes part, so the job survives the rank that hosts torch's. A handle stays valid for as
long as its backend lives.
"""

from __future__ import annotations

import base64
import time
from collections.abc import Callable, Collection
from datetime import timedelta

import torch.distributed as dist

from theseus_py import _core, settings
from theseus_py.errors import InvalidArgument, TheseusError
from theseus_py.torch import rendezvous
from theseus_py.torch.signals import deferring_signals

_PREFIX = "theseus:1:"
_ID_BYTES = 128
_KNOCK_SECONDS = 0.1
_KNOCKS_BETWEEN_RANK_0 = 16  # at most
_used: set[tuple[str, int]] = set()  # own handle and uuid
_options: dict[str, dict[str, str]] = {}  # by own handle: those under which its backend was made, if any


def new_handle(store: object, label: str) -> str:
    """Return the handle of a new backend. `label` is the backend that the program asked for."""
    rendezvous.note_host_of(store)
    try:
        member = _core.create_fresh_unique_id(rendezvous.interfaces(label))
    except TheseusError as error:
        raise dist.DistBackendError(f"cannot make the process group: {error}") from error
    handle = _PREFIX + base64.b64encode(member.rstrip(b"\0")).decode()
    if options := _core.setting_options():
        _options[handle] = options
    return handle


def _member_of(place: int, handle: str) -> bytes:
    try:
        if not handle.startswith(_PREFIX):
            raise ValueError("it has another prefix")
        member = base64.b64decode(handle.removeprefix(_PREFIX), validate=True).ljust(_ID_BYTES, b"\0")
        _core.id_served_by(member, "")
    except ValueError:  # InvalidArgument is one
        raise InvalidArgument(
            f"reconfigure: entry {place} is not a handle of this version of Theseus; all members need the same "
            "backend, and under --replace-gloo the same view of GPUs"
        ) from None
    return member


@deferring_signals
def rejoin(
    own: str,
    uuid: int,
    handles: Collection[str],
    limit: timedelta | None,
    *,
    name: str,
    label: str,
    timeout: float,
    leave: Callable[[], None],
    aborted: Callable[[], bool],
) -> _core.ProcessGroup:
    """Call `leave`, and return the group of `handles` when all of them have joined it.

    Ranks follow the order of a list, or the sorted order of a set. `timeout` is the group's, and bounds the join unless
    `limit` does. InvalidArgument is raised before `leave`. DistBackendError: a member has ended or did not come, or
    `aborted` has returned true.
    """
    order = sorted(handles) if isinstance(handles, set) else list(handles)
    members = [_member_of(place, handle) for place, handle in enumerate(order)]
    if len(set(members)) < len(members):
        raise InvalidArgument("reconfigure: a handle appears twice")
    if own not in order:
        raise InvalidArgument("reconfigure: this rank's own handle is not among the handles")
    if (own, uuid) in _used:
        raise InvalidArgument(f"reconfigure: uuid {uuid} was already used; every attempt needs a new one")
    if limit is not None and limit <= timedelta(0):
        raise InvalidArgument(f"reconfigure: the timeout must be positive, not {limit.total_seconds():g} s")
    _used.add((own, uuid))
    leave()
    rank = order.index(own)
    # Ranks with different lists get different ids, so they never end up in one group.
    unique_id = _core.id_served_by(members[0], " ".join([str(uuid), *order]))
    watch = _Watch(members, rank, aborted)
    try:
        with settings.options(**_options.get(own, {})):
            seconds = rendezvous.join_limit(timeout) if limit is None else limit.total_seconds()
            options = name, timeout, seconds, rendezvous.patience(timeout), rendezvous.interfaces(label)
            return _core.ProcessGroup(unique_id, len(members), rank, *options, lineage=own, check=watch.check)
    except TheseusError as error:
        raise dist.DistBackendError(
            f"reconfigure failed: {error}; all members must give the same uuid and handles"
        ) from error


class _Watch:
    """Ends a join that waits for a dead member, which the rendezvous cannot tell from a late one.

    Each rank knocks at one member after the other, from its successor on. The first rank to give up fails the
    rendezvous for all that have entered it. If rank 0 is dead nobody has, so all also knock there, ever less often.
    """

    def __init__(self, members: list[bytes], rank: int, aborted: Callable[[], bool]) -> None:
        self._members, self._rank, self._aborted = members, rank, aborted
        self._knocks = 0
        self._due = time.monotonic() + _KNOCK_SECONDS

    def check(self) -> None:
        if self._aborted():
            raise dist.DistBackendError("reconfigure failed: this process group was aborted")
        if time.monotonic() < self._due:
            return
        self._knocks += 1
        ranks = {(self._rank + self._knocks) % len(self._members)}
        if self._knocks.bit_count() == 1 or self._knocks % _KNOCKS_BETWEEN_RANK_0 == 0:
            ranks.add(0)
        for rank in ranks - {self._rank}:
            if _core.has_ended(self._members[rank]):
                raise dist.DistBackendError(f"reconfigure failed: the process of handle {rank} has ended; leave it out")
        self._due = time.monotonic() + _KNOCK_SECONDS
