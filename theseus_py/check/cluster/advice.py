"""What to do after a cluster check: the hosts to exclude, and the command to use. Pure."""

from __future__ import annotations

from theseus_py.check.cluster.result import LIBRARIES, Result
from theseus_py.check.row import BAD, GOOD
from theseus_py.finding import worst_first
from theseus_py.report import words
from theseus_py.report.history import node_name

__all__ = ["HOST_MEMORY", "VERDICTS", "conclude", "headline"]

HOST_MEMORY, VERDICTS = "host memory", "kernels on each host"
_WORTH_TUNING = 1.1
_RUN = "theseus run {}-- PROGRAM"


def conclude(result: Result) -> None:
    """Fills in what follows from the findings and the parts."""
    result.findings = worst_first(result.findings)
    result.passed = not (result.faults or result.failed_parts or result.error)
    result.exclude = [node_name(host.name) or host.name for host in result.hosts if host.name in result.faulty_hosts]
    option, result.reason = _way_to_run(result)
    result.command = "" if option is None else _RUN.format(option and f"{option} ")


def _way_to_run(result: Result) -> tuple[str | None, str]:
    def verdict(part: str) -> str:
        row = result.row_of(LIBRARIES.get(part, part))
        return row.verdict if row else ""

    if result.error or verdict(HOST_MEMORY) != GOOD:
        return None, "No job has passed on these hosts. Repair what is listed, and check again."
    if not any(host.gpus for host in result.hosts):
        return "--replace-gloo", "No GPU is visible. With that option, PyTorch jobs on CPUs use Theseus."
    if verdict("plugin") == GOOD:
        gain = _best_gain(result)
        if gain >= _WORTH_TUNING and verdict("kernels") == verdict(VERDICTS) == GOOD:
            gained = f"Theseus's kernels were up to {gain:.2f} times as fast"
            return (
                "",
                f"The job keeps NCCL's bits. {gained}; --tune lets it use them, and changes the last bits of sums.",
            )
        return "", "The job keeps NCCL's kernels and bits."
    if verdict("nccl") == GOOD:
        return "--watch", "NCCL has passed alone, but not under Theseus. That option only watches the job."
    if verdict("kernels") == GOOD and BAD not in (verdict("nccl"), verdict("plugin")):
        return "", "No real NCCL was found, so the job would run on Theseus's kernels."
    return None, "No library has passed on these GPUs. Repair what is listed, and check again."


def _best_gain(result: Result) -> float:
    times = (each.seconds for each in result.timings if {"plugin", "kernels"} <= each.seconds.keys())
    return max((each["plugin"] / each["kernels"] for each in times), default=0.0)


def headline(result: Result) -> str:
    """Returns the outcome in one sentence."""
    hosts = words.count(len(result.hosts), "host")
    if result.error:
        return "The check has ended early"
    if result.faults:
        return f"{words.count(len(result.faults), 'fault')} on {hosts}"
    if result.failed_parts:
        return f"No fault on {hosts}, but {words.count(len(result.failed_parts), 'part')} of the check failed"
    return f"No fault on {hosts}"
