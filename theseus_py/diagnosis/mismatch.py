"""Finds the ranks of a communicator that have made different calls."""

from __future__ import annotations

from collections import defaultdict

from theseus_py.diagnosis.evidence import Call
from theseus_py.diagnosis.job import Actor, Communicator, Finding, call_text, names_of

__all__ = ["mismatch_in"]


def mismatch_in(communicator: Communicator) -> Finding | None:
    """Names the minority of the first request in which the calls differ; without one, a rank of each side."""
    by_request: dict[int, dict[str, list[tuple[Actor, Call]]]] = defaultdict(lambda: defaultdict(list))
    for actor, member in communicator.members.values():
        for call in (each for each in member.calls if each.request):
            by_request[call.request][call.collective].append((actor, call))
    request = min((each for each, calls in by_request.items() if len(calls) > 1), default=None)
    if request is None:
        return None
    most, *others = sorted(by_request[request].values(), key=len, reverse=True)
    (usual_actor, usual), (odd_actor, odd) = most[0], others[0][0]
    if len(most) > len(others[0]):
        actors = [actor for group in others for actor, _ in group]
        summary = f"{names_of(actors)} made another call than the other ranks of {communicator}"
        summary += f": {call_text(odd)}, instead of {usual.collective}"
    else:
        actors = []
        summary = f"the ranks of {communicator} differ in request {request}"
        summary += f": {usual_actor} called {usual.collective}, and {odd_actor} {odd.collective}"
    error = communicator.failure
    details = [f"The error: {error}"] if error else []
    return Finding("mismatch", summary, actors, communicator, details, {"request": request, "error": error})
