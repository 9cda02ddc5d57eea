"""What to do after a cluster check: the hosts to exclude, and the command to use. Pure."""

from __future__ import annotations

from theseus_py.check.cluster.result import LIBRARIES, Result
from theseus_py.check.row import BAD, GOOD
from theseus_py.finding import worst_first
from theseus_py.report import words

__all__ = ["HOST_MEMORY", "VERDICTS", "conclude", "headline"]

HOST_MEMORY, VERDICTS = "host memory", "kernels on each host"
_WORTH_TUNING, _LARGE_BYTES = 1.1, 1 << 20
_RUN = "theseus run {}-- PROGRAM"


def conclude(result: Result) -> None:
    """Fills in what follows from the findings and the parts."""
    result.findings = worst_first(result.findings)
    result.passed = not (result.faults or result.failed_parts or result.error)
    faulty = result.faulty_hosts
    result.exclude = list(dict.fromkeys(host.node for host in result.hosts if host.name in faulty))
    option, result.reason = _way_to_run(result)
    result.command = "" if option is None else _RUN.format(option and f"{option} ")


def _way_to_run(result: Result) -> tuple[str | None, str]:
    def verdict(part: str) -> str:
        row = result.row_of(LIBRARIES.get(part, part))
        return row.verdict if row else ""

    if result.error:
        return None, "Run the check again, since it has not tried everything."
    if verdict(HOST_MEMORY) != GOOD and verdict("nccl") != GOOD:
        return None, "No job has passed on these hosts. Repair what is listed, and check again."
    if not any(host.gpus for host in result.hosts):
        return "--replace-gloo", "No GPU is visible. With --replace-gloo, PyTorch jobs on CPUs use Theseus."
    if verdict("plugin") == GOOD:
        return "", _of_default(result, may_tune=verdict("kernels") == verdict(VERDICTS) == GOOD)
    if verdict("nccl") == GOOD:
        return (
            "--watch",
            "NCCL has passed alone, but not under Theseus. With --watch, Theseus leaves the job to NCCL.",
        )
    if verdict("kernels") == GOOD and BAD not in (verdict("nccl"), verdict("plugin")):
        return "", "No real NCCL was found, so the job would run on Theseus's kernels."
    return None, "No library has passed on these GPUs. Repair what is listed, and check again."


def _of_default(result: Result, *, may_tune: bool) -> str:
    row = result.row_of(LIBRARIES["plugin"])
    text = "The job keeps NCCL's kernels and bits."
    if row is not None and "heals" in row.values:
        text += " It heals through the net plugin." if row.values["heals"] else f" But {row.note}."
    times = (each.seconds for each in result.timings if each.bytes >= _LARGE_BYTES)
    gain = max((each["plugin"] / each["kernels"] for each in times if {"plugin", "kernels"} <= each.keys()), default=0)
    if may_tune and gain >= _WORTH_TUNING:
        text += f" Theseus's kernels were up to {gain:.2f} times as fast for large calls."
        text += " With --tune a job uses them where they are faster, which changes the last bits of its sums."
    return text


def headline(result: Result) -> str:
    """Returns the outcome in one sentence."""
    hosts = words.count(len(result.hosts), "host")
    if result.error:
        return "The check has ended early"
    if result.faults:
        return f"{words.count(len(result.faults), 'fault')} among {hosts}"
    if result.failed_parts:
        return f"No fault on {hosts}, but {words.count(len(result.failed_parts), 'part')} of the check failed"
    return f"No fault on {hosts}"
