"""From what two jobs did under a fault to a cell of the scoreboard. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median

from benchmarks.rigs.steps import Step, differences

SETTLED_STEPS = 5  # the last of a phase, whose median is its step time
HEALED_STEPS = 3  # in a row
NOTICEABLE = 1.05  # NCCL's step over the bound, below which there is nothing to heal
HEALTH_ERROR = 1.5  # the factor by which the report may misjudge a NIC's speed
DEAD_HEALTH = 0.01
MOST_SATURATED = 0.25  # of a phase's time; beyond it, the emulator's CPU is the limit
BUSIEST_THREAD = 0.5  # of a core; the same beyond this
MOST_STOLEN = 0.05  # of the cores' time; the same beyond this
RELIEVED = 0.9  # of its healthy share of the bytes, below which a NIC's load has moved
BACK_STEPS = 2  # in a row
MOST_ADDED_MEMORY = 8 << 20  # to a healthy job


@dataclass(frozen=True)
class Fault:
    """The fraction left of one NIC's speed, the factor on one GPU's time, and whether the NIC has lost its link."""

    nic: float = 1.0
    gpu: float = 1.0
    link_down: bool = False


@dataclass(frozen=True)
class Blame:
    """A NIC, such as "eth1 of host1", that the report calls slow."""

    nic: str
    health: float | None
    healed: bool


@dataclass(frozen=True)
class Claims:
    """What the report says at the end of a phase.

    steps: of the whole job, which had made `true_steps` at the time of the record's last sample
    waited_for: the rank that the others waited for most during the phase
    others: the kind of each further fault that began in the phase, and its NIC or its rank, such as "rank 2"
    suspects: the NICs of each slow path of the phase that the report has not explained
    final_steps: those that the report has counted and the job has made, if it has ended after this phase
    """

    steps: int
    true_steps: int
    blamed: list[Blame] = field(default_factory=list)
    waited_for: int | None = None
    headline: str = ""
    others: list[tuple[str, str]] = field(default_factory=list)
    suspects: list[list[str]] = field(default_factory=list)
    final_steps: tuple[int, int] = (0, 0)

    def miscounts(self) -> list[str]:
        """A running job's count may differ by the step within which the last sample has ended."""
        counts = (self.steps, self.true_steps, 1), (*self.final_steps, 0)
        return [f"counts {told or 'no'} steps of {made}" for told, made, most in counts if abs(told - made) > most]


@dataclass(frozen=True)
class Phase:
    """What a job did under one fault.

    steps: all of the job so far, of which `before` came before the fault
    later: those that followed once the fault was gone
    failure: why it did not finish the phase
    nic, rank: where a fault strikes
    wire: for each NIC of that host, the seconds that sending a step's bytes takes at full speed
    nic_share: the part of that host's bytes, in both directions, that `nic` has carried
    later_shares: the same for each step once the fault was gone
    saturated: the share of the time in which no core was idle
    busiest_thread: the largest share of the time that one thread has run
    stolen: the share of the cores' time that the hypervisor has given to other machines
    memory: the most bytes that a rank has held on its GPU
    launches: of a healthy job, by rank
    earlier: the faults that the same job has been through
    """

    steps: list[Step]
    before: int
    later: list[Step] = field(default_factory=list)
    failure: str = ""
    nic: str = ""
    rank: int = 0
    wire: list[float] = field(default_factory=list)
    nic_share: float = 0.0
    later_shares: list[float] = field(default_factory=list)
    saturated: float = 0.0
    busiest_thread: float = 0.0
    stolen: float = 0.0
    memory: int = 0
    launches: list[list[str]] = field(default_factory=list)
    claims: Claims | None = None
    earlier: list[str] = field(default_factory=list)

    @property
    def times(self) -> list[float]:
        """The seconds of each step under the fault."""
        return [step.end - last.end for last, step in pairwise(self.steps[self.before - 1 :])]

    @property
    def seconds(self) -> float:
        """Of a step, once the job has settled."""
        return math.inf if self.failure else median(self.times[-SETTLED_STEPS:])

    @property
    def is_cpu_limited(self) -> bool:
        return self.saturated > MOST_SATURATED or self.busiest_thread > BUSIEST_THREAD or self.stolen > MOST_STOLEN


@dataclass(frozen=True)
class Cell:
    """Times are None for a job that did not go on. `slow_steps` came before healing; None: it did not heal.

    other_bits: the values that are not exactly those of a healthy job on NCCL alone; None: they need not be
    has_moved: the load has left the NIC; it was back after `steps_away` healthy steps, or never if that is None
    """

    wrong_values: list[str]
    nccl_wrong_values: list[str]
    has_steps: bool
    failure: str
    seconds: float | None
    nccl_seconds: float | None
    bound: float
    needs_healing: bool
    slow_steps: int | None
    added_memory: int
    untruths: list[str]
    cpu_limited: bool
    unlike_nccl: list[str]
    other_bits: list[str] | None
    has_moved: bool
    steps_away: int | None


def communication_share(healthy: Phase) -> float:
    """Returns the part of a step for which the busiest NIC is needed."""
    return max(healthy.wire) / healthy.seconds


def bound_of(fault: Fault, healthy: Phase, nccl: Phase) -> float:
    """Returns NCCL's healthy step, plus the time that its bytes take longer when spread over what is left of the NICs.

    No library can hide a slow GPU, so there it is NCCL's own step.
    """
    if fault.gpu > 1 and not nccl.failure:
        return nccl.seconds
    spread = sum(healthy.wire) / (len(healthy.wire) - 1 + fault.nic)
    return healthy.seconds + max(0.0, spread - max(healthy.wire))


def steps_until_healed(ours: Phase, nccl_seconds: float, bound: float) -> int | None:
    """Healed steps are nearer to the bound than to NCCL's, or below twice the bound where NCCL stops, to the end."""
    limit, times = 2 * bound if math.isinf(nccl_seconds) else (nccl_seconds + bound) / 2, ours.times
    if ours.seconds >= limit:
        return None
    starts = range(len(times) - HEALED_STEPS + 1)
    return next((at for at in starts if max(times[at : at + HEALED_STEPS]) < limit), None)


def steps_until_back(shares: Sequence[float], healthy_share: float) -> int | None:
    """Returns the steps before those, to the end, in which the NIC has its share again; None if they are too few."""
    away = max((step for step, share in enumerate(shares, 1) if share < RELIEVED * healthy_share), default=0)
    return away if len(shares) - away >= BACK_STEPS else None


def healed_share(fault: Fault, nics: int, healthy_share: float) -> float:
    """Returns the most of its host's bytes that the NIC of a healed job carries."""
    due = fault.nic / (nics - 1 + fault.nic)
    return min((due + healthy_share) / 2, HEALTH_ERROR * due + DEAD_HEALTH, RELIEVED * healthy_share)


def steps_until_relieved(shares: Sequence[float], limit: float) -> int | None:
    """Returns the steps before those, to the end, in which the NIC's share is within `limit`; None if too few are."""
    loaded = max((step for step, share in enumerate(shares, 1) if share > limit), default=0)
    return loaded if len(shares) - loaded >= HEALED_STEPS else None


def untruths(fault: Fault, ours: Phase, healed: bool | None) -> list[str]:
    """Returns where the report differs from what happened. `healed` is None where step times cannot tell."""
    if (claims := ours.claims) is None:
        return ["has no record to read"]
    found = claims.miscounts()
    rightly = [each for each in claims.blamed if fault.nic < 1 and each.nic == ours.nic]
    found += [f"blames the healthy {each.nic}" for each in claims.blamed if each not in rightly]
    place = ours.nic if fault.nic < 1 else f"rank {ours.rank}" if fault.gpu > 1 else None
    found += [f"finds {kind} at {where}" for kind, where in claims.others if where != place]
    found += [f"suspects {' or '.join(nics) or 'the network'}" for nics in claims.suspects]
    if fault.nic < 1 and not rightly and not (fault.link_down and ("link_down", place) in claims.others):
        found.append("does not name the NIC")
    for blame in rightly[-1:]:
        least, most = fault.nic / HEALTH_ERROR, max(fault.nic * HEALTH_ERROR, DEAD_HEALTH)
        if blame.health is not None and not least <= blame.health <= most:
            found.append(f"puts the NIC at {blame.health:.0%}")
        if healed is not None and blame.healed != healed:
            found.append("says that the job healed" if blame.healed else "says that the job did not heal")
    if fault.gpu > 1 and claims.waited_for != ours.rank:
        found.append("does not name the slow rank")
    return found


def unlike_nccl(ours: Phase, nccl: Phase) -> list[str]:
    """Returns where a healthy job differs from that on NCCL alone, as far as both have come."""
    found = differences(ours.steps[: len(nccl.steps)], nccl.steps, tolerance=0)
    if not nccl.launches or len(ours.launches) != len(nccl.launches) or not all(ours.launches + nccl.launches):
        found.append("the launches of some ranks are not known")
    for rank, both in enumerate(zip(ours.launches, nccl.launches, strict=False)):
        pairs = zip(*both, strict=False)
        found += [f"rank {rank} launches {own} instead of {theirs}" for own, theirs in pairs if own != theirs][:1]
    if ours.memory - nccl.memory > MOST_ADDED_MEMORY:
        found.append(f"it takes {(ours.memory - nccl.memory) / 2**20:.0f} MiB more")
    return found


def judge(
    fault: Fault,
    ours: Phase,
    nccl: Phase,
    healthy: Phase,
    reference: Sequence[Step],
    tolerance: float,
    bits: Sequence[Step],
) -> Cell:
    """`nccl` is NCCL alone under the same fault, and `healthy` NCCL alone without one, which goes on with `bits`."""
    bound = bound_of(fault, healthy, nccl)
    needs_healing = fault.nic < 1 and nccl.seconds > NOTICEABLE * bound
    # Where the fault costs little, noise or another protocol can make up for it.
    is_relieved = ours.nic_share < RELIEVED * healthy.nic_share
    slow_steps = steps_until_healed(ours, nccl.seconds, bound) if needs_healing and is_relieved else None
    compared = (ours.steps[: len(nccl.steps)], nccl.steps) if fault == Fault() else (ours.steps + ours.later, bits)
    return Cell(
        wrong_values=differences(ours.steps + ours.later, reference, tolerance),
        nccl_wrong_values=differences(nccl.steps + nccl.later, reference, tolerance),
        has_steps=bool(ours.times),
        failure=ours.failure,
        seconds=None if ours.failure else ours.seconds,
        nccl_seconds=None if nccl.failure else nccl.seconds,
        bound=bound,
        needs_healing=needs_healing,
        slow_steps=slow_steps,
        added_memory=ours.memory - nccl.memory,
        untruths=untruths(fault, ours, slow_steps is not None if needs_healing else None),
        cpu_limited=any(each.is_cpu_limited for each in (ours, nccl, healthy)),
        unlike_nccl=unlike_nccl(ours, nccl) if fault == Fault() else [],
        other_bits=differences(*compared, tolerance=0),
        has_moved=fault.nic < 1 and is_relieved and not ours.failure,
        steps_away=steps_until_back(ours.later_shares, healthy.nic_share),
    )
