"""Runs a situation on NCCL alone and in each way under Theseus, all at the same time."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from benchmarks.hardware import situations
from theseus_py.check.row import BAD, GOOD, LEFT_OUT, Row
from theseus_py.check.runner import Part, Seat, run_together, whole_groups


class Way(NamedTuple):
    """`two_hosts`: the ranks take each other for different hosts, without which NCCL refuses a shared GPU."""

    name: str
    settings: Mapping[str, str]
    two_hosts: bool = True


ALONE = Way("NCCL alone", {})
WAYS = (
    ALONE,
    Way("defaults", {}),
    Way("our kernels", {"THESEUS_DEVICE": "cuda"}, two_hosts=False),
    Way("both libraries", {"THESEUS_DETERMINISTIC": "1"}),
)


def _parts_of(way: Way, number: int, seconds: float) -> Iterator[Part]:
    job, arguments = secrets.token_hex(4), {"number": number, "is_ours": way is not ALONE}
    for rank in range(situations.RANKS):
        # The port of NCCL's RAS is fixed, and the ways run side by side.
        settings = {"THESEUS_DEVICE": None, "NCCL_SOCKET_IFNAME": "=lo", "NCCL_RAS_ENABLE": "0", **way.settings}
        if way.two_hosts:
            settings["NCCL_HOSTID"] = f"{job}-{rank}"
        yield Part(way.name, situations.__name__, "live", seconds, arguments, settings, Seat(way.name, rank, 2))


def compare(number: int, seconds: float) -> Iterator[Row]:
    """A part with one row. It is left out only if the driver lacks a function."""
    parts = [part for way in WAYS for part in _parts_of(way, number, seconds)]
    rows: dict[str, list[Row]] = {way.name: [] for way in WAYS}
    for part, outcome in zip(parts, run_together(parts, seconds, whole_groups), strict=True):
        rows[part.name] += outcome.rows
    troubles = {name: found[0] for name, own in rows.items() if (found := [row for row in own if row.verdict != GOOD])}
    verdict = BAD if any(row.verdict == BAD for own in rows.values() for row in own) else LEFT_OUT if troubles else GOOD
    notes: dict[str, list[str]] = {}
    for name, row in troubles.items():
        notes.setdefault(row.note, []).append(name)
    yield Row(
        "situations",
        (situations.ALL[number].__doc__ or "").rstrip("."),
        verdict,
        measured=", ".join(f"{name} {own[0].measured}" for name, own in rows.items() if own and own[0].measured),
        note="; ".join(f"{', '.join(names)}: {note}" for note, names in notes.items()),
        values={name: row.values for name, row in troubles.items()},
    )
