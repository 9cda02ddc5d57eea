"""What the steps of one cluster check share."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from theseus_py.agent.hardware.judges.cluster import ClusterJudge, Device, Facts
from theseus_py.check.cluster.control import Control
from theseus_py.check.cluster.hosts import WRONG_BITS, Host
from theseus_py.check.cluster.judges.peers import listed
from theseus_py.check.cluster.result import Result
from theseus_py.check.row import BAD, LEFT_OUT, Row
from theseus_py.check.runner import Outcome
from theseus_py.finding import Finding

__all__ = ["GPU_PARTS", "PROBES", "State", "failure_in", "left_out"]

PROBES, GPU_PARTS = "theseus_py.check.cluster.probes", "theseus_py.check.gpu"
_NO_RDMA_PATH = "no RDMA path leads to"
_OF_WAITING = ("killed after", "Timeout", "RemoteError")  # such a process has waited for one that has more to say


@dataclass
class State:
    """Equal on all launched processes. `limit` is one part's seconds, and `nccl` the version if all hosts have one."""

    control: Control
    result: Result
    limit: float
    is_emulated: bool = False
    nccl: str = ""
    samples: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))

    @property
    def hosts(self) -> list[Host]:
        return self.result.hosts

    @property
    def usable_hosts(self) -> list[Host]:
        """Those without a fault, on which the user would run the job; all, if none is without."""
        faulty = self.result.faulty_hosts
        return [host for host in self.hosts if host.name not in faulty] or self.hosts

    @property
    def on_kernels(self) -> dict[str, str | None]:
        """The setting of a part that uses Theseus's kernels."""
        return {"THESEUS_DEVICE": "cuda-emu" if self.is_emulated else "cuda"}

    def add(self, findings: Iterable[Finding]) -> None:
        """Keeps only the first fault of each NIC and GPU, since the later ones follow from it."""
        for finding in findings:
            known = {each.key[1:] for each in self.result.faults if each.host and (each.nic or each.gpu)}
            if finding.key[1:] not in known:
                self.result.findings.append(finding)

    def add_links(self, devices: dict[str, list[Device]]) -> None:
        """Judges the links of each host's devices as the agents do in a job."""
        self.add(ClusterJudge().take(0.0, {host: Facts(tuple(its)).encode() for host, its in devices.items()}, ()))

    def pool(self, kind: str) -> None:
        """A failure of most hosts is one of their software, and leaving them out would not help."""
        found = [each for each in self.result.findings if each.kind == kind]
        if len(hosts := {each.host for each in found}) > max(1, len(self.hosts) // 2):
            pooled = Finding(kind, "fault", f"{len(hosts)} of the {len(self.hosts)} hosts fail alike: {found[0].text}")
            self.result.findings = [*(each for each in self.result.findings if each.kind != kind), pooled]

    def failure_of(self, part: str, what: str, ranks: Sequence[int], outcomes: Sequence[Outcome]) -> Row | None:
        """Returns a row with each different failure and its hosts, the likely cause first; None if all have passed."""
        names = {rank: host.name for host in self.hosts for rank in host.ranks}
        failures: dict[str, dict[str, None]] = defaultdict(dict)
        for rank, outcome in zip(ranks, outcomes, strict=True):
            if failure := failure_in(outcome):
                failures[failure][names[rank]] = None
        texts = []
        for text in sorted(failures, key=lambda text: (text.startswith(_OF_WAITING), len(failures[text]))):
            first, *others = failures[text]
            texts.append(f"on {len(others) + 1} hosts: {text}" if others else f"on {first}: {text}")
        values = {"failures": {text: list(hosts) for text, hosts in failures.items()}}
        return Row(part, what, BAD, note=listed(texts), values=values) if texts else None


def failure_in(outcome: Outcome) -> str:
    """A job would go on over TCP where RDMA fails, at a fraction of its speed. To a check, that is a failure."""
    if outcome.failure.endswith(WRONG_BITS):
        return outcome.failure
    return next((each for each in outcome.notices if _NO_RDMA_PATH in each), outcome.failure)


def left_out(part: str, why: str) -> Row:
    """Returns the row of a part that cannot run here."""
    return Row(part, "", LEFT_OUT, note=why)
