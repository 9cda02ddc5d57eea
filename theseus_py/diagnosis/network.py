"""The wording of the healing monitor's conclusions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from theseus_py.diagnosis.evidence import Cause, Place, SlowNic, host_label
from theseus_py.diagnosis.job import Finding
from theseus_py.finding import Finding as Listed

__all__ = ["cause_finding", "cause_text", "listed_of", "rate_text", "slow_nic_finding", "speed_text"]

_VERBS = {"send": "sends", "receive": "receives"}
_MOST_NAMED = 4


def rate_text(bytes_per_second: float) -> str:
    """Returns a speed as NICs are sold, as in "12.5 Gbit/s"."""
    bits = 8 * bytes_per_second
    scale, unit = next((each for each in ((1e9, "G"), (1e6, "M")) if bits >= 0.9995 * each[0]), (1e3, "k"))
    return f"{bits / scale:.{3 if bits < 999.5e9 else 4}g} {unit}bit/s"


def speed_text(health: float, direction: str) -> str:
    """Returns what a slow NIC does, as in "sends at 50% of its speed"."""
    return f"{_VERBS.get(direction, 'runs')} at {health:.0%} of its speed"


def slow_nic_finding(nic: SlowNic) -> Finding:
    """Returns the finding for a NIC that is at fault for certain."""
    speed = "is dead" if nic.health == 0 else speed_text(nic.health, nic.direction)
    detail = "The job is not seen to avoid it." if nic.avoidable else "Its host has no other NIC to take the load."
    if nic.healed:
        detail = "The job is healed: its traffic avoids this NIC as far as it can."
    elif nic.avoided:
        detail = "The job's traffic is steered away from it; the gain is not measured."
    place = Place(nic.host, nic.host_name, nic.nic, nic.address)
    facts = {**_facts(place), "health": nic.health, "direction": nic.direction, "healed": nic.healed}
    return Finding("slow_nic", f"NIC {_nic(place)} {speed}", details=[detail], facts=facts)


def listed_of(monitor: Mapping[str, Any]) -> list[Listed]:
    """Returns the entries of the job's list for the slow NICs and paths in a monitor's status."""
    found = []
    for nic in monitor.get("slow", ()):
        speed = "is dead" if nic["health"] == 0 else speed_text(nic["health"], nic.get("direction", "both"))
        text = f"NIC {nic['nic']} of {nic['host_name']} {speed}"
        if nic.get("healed"):
            text += "; the job is healed around it"
        elif nic.get("avoided"):
            text += "; traffic is steered away from it"
        elif not nic["avoidable"]:
            text += "; no plan can avoid it, because the job uses no faster NIC on that host"
        found.append(Listed("slow_nic", "fault", text, nic["host_name"], nic["nic"]))
    causes = msgspec.convert(monitor.get("causes", ()), list[Cause])
    return found + [Listed("slow_link", "fault" if cause_finding(c) else "note", cause_text(c)) for c in causes]


def cause_finding(cause: Cause) -> Finding | None:
    """Returns None for a cause that is only worth a note.

    It is still being probed, has too many suspects to act on, or may be mere congestion between healthy NICs.
    """
    is_broken_path = cause.kind == "path" and cause.avoidable and cause.health == 0
    is_located = cause.kind == "unsure" and (len(cause.nics) <= 2 or cause.health == 0)
    if cause.open or not (is_broken_path or is_located or cause.kind == "host"):
        return None
    facts = {"nics": [_facts(each) for each in cause.nics], "health": cause.health}
    return Finding("slow_link", cause_text(cause), facts=facts)


def cause_text(cause: Cause) -> str:
    """Returns a sentence without its full stop."""
    speed = "carries nothing" if cause.health == 0 else f"carries {cause.health:.0%} of a NIC's speed"
    nics = [_nic(each) for each in cause.nics]
    if cause.kind == "trunk":
        between = " and ".join(f"hosts {_listed([_host(each) for each in side])}" for side in cause.sides)
        return f"the network between {between} is congested or slow: a path across it {speed}"
    if cause.kind == "rank":
        hosts = " or ".join(_host(each) for side in cause.sides for each in side)
        return f"a rank on host {hosts} sends or receives slowly, although probes find its paths fast"
    if cause.kind == "path":
        return f"the path from {' to '.join(nics)} {speed}, although both NICs are healthy"
    if cause.kind == "host":
        return f"each NIC of host {_host(cause.nics[0])} {speed}: all are slow, or something that they share"
    if len(nics) == 1:
        return f"NIC {nics[0]} {speed}; the cause may also be its rank or the network"
    which = f"two NICs, {' or '.join(nics)}," if len(nics) == 2 else f"NICs, {_listed(nics)},"
    return f"one of these {which} or the path between them {speed}"


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names[:_MOST_NAMED]) + (", ..." if len(names) > _MOST_NAMED else "")


def _host(place: Place) -> str:
    return host_label(place.host, place.host_name)


def _nic(place: Place) -> str:
    name = place.nic if place.nic == place.address else f"{place.nic} ({place.address})"
    return f"{name} of host {_host(place)}"


def _facts(place: Place) -> dict[str, str]:
    return {"host": _host(place), "nic": place.nic, "address": place.address}
