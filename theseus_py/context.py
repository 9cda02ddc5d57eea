"""The context of a job: attributes, and schedules with policies, from which every communicator selects.

    from theseus_py import context

    context.new_attr("skew")
    context.new_sched("balanced", "AllToAll", algorithm="pairwise", usable="skew > 1.4")
    context.set_exo("skew", 2.2)

Each call returns a handle at once and never delays a request. ``handle.wait()`` reports whether the job log has
accepted the change. All ranks of a communicator install a change before the same request.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from theseus_py import _core
from theseus_py.communicator import SupportsPlanBytes, Work
from theseus_py.dtypes import Collective

__all__ = ["new_attr", "new_sched", "remove_sched", "set_exo", "sync"]

_HOOKS = ("exogenous", "requests", "agreements", "seconds", "smooth", "hysteresis", "dwell")


def new_attr(
    name: str,
    hook: str = "exogenous",
    *,
    length: int = 1,
    initial: float = 0.0,
    source: str = "",
    first: float = 0.0,
    second: float = 0.0,
) -> Work:
    """Defines an attribute that policies may read.

    ``hook`` determines what updates it: ``exogenous`` (:func:`set_exo`), ``requests``, ``agreements`` or ``seconds``
    (counters of a communicator), ``smooth``, ``hysteresis`` or ``dwell`` (of the exogenous attribute ``source``).
    ``length`` above 1 makes an array. Raises ValueError for an unknown hook.
    """
    if hook not in _HOOKS:
        raise ValueError(f"unknown hook '{hook}': expected one of {', '.join(_HOOKS)}")
    return Work(_core.publish_attribute(name, _HOOKS.index(hook), length, initial, source, first, second))


def set_exo(name: str, value: float | Sequence[float] | Mapping[int, float]) -> Work:
    """Sets an exogenous attribute to a number, to a whole array, or by a mapping from index to value."""
    if isinstance(value, Mapping):
        elements = [(int(index), float(element)) for index, element in value.items()]
    elif isinstance(value, Sequence):
        elements = [(index, float(element)) for index, element in enumerate(value)]
    else:
        elements = [(0, float(value))]
    return Work(_core.publish_values(name, elements))


def new_sched(
    name: str,
    collective: Collective | str,
    *,
    algorithm: str = "",
    plan: bytes | SupportsPlanBytes | None = None,
    root: int = -1,
    usable: str = "",
    score: str = "",
    replaces: str = "",
) -> Work:
    """Publishes a schedule: a built-in ``algorithm`` by name, or a compiled ``plan``.

    ``usable`` and ``score`` are policies (docs/guides/policies.md); by default the schedule is always usable and scores
    0. ``replaces`` names a schedule that this one takes precedence over when their scores are equal.
    """
    if (plan is None) == (not algorithm):
        raise ValueError("a schedule is either a built-in algorithm or a plan: give exactly one of them")
    body = b"" if plan is None else plan if isinstance(plan, bytes) else plan.to_bytes()
    number = int(Collective.of(collective))
    return Work(_core.publish_schedule(name, number, root, algorithm, body, usable, score, replaces))


def remove_sched(name: str) -> Work:
    """Removes a schedule. Requests that are already running on it complete normally."""
    return Work(_core.publish_removal(name))


def sync(timeout: float | None = None) -> None:
    """Waits until the log has accepted all of this process's changes.

    Raises the first rejection since the last call.
    """
    _core.publish_sync(-1.0 if timeout is None else timeout)
