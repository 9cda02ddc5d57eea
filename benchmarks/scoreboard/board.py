"""The scoreboard's rows and columns, and the clusters that it runs on."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from benchmarks.rigs.cluster import OVER_PLUGIN, THESEUS, WATCHED
from benchmarks.rigs.steps import Program
from benchmarks.rigs.training import THESEUS_RUN, Training
from benchmarks.scoreboard.judge import Fault

NIC_RATE = 100e6  # bits per second
WARM_UP = 3  # steps in which connections are made, and DDP rebuilds its buckets
RECOVERY = 4  # healthy steps between two faults of one job
LONGEST_RECOVERY = 10  # the same, while the load has not gone back to the NIC
# What stands before torchrun.
STACKS = {
    "nccl": [],
    "theseus": THESEUS_RUN,
    "plugin": OVER_PLUGIN,
    "watch": WATCHED,
    "tune": [*THESEUS, "run", "--tune", "--"],
    "kernels": ["env", "THESEUS_DEVICE=cuda", *THESEUS_RUN],
}
# The stacks in which our kernels may run. They add in another order than NCCL's, and load the NICs differently.
OWN_KERNELS = ("tune", "kernels")
NETWORKS = ("tcp", "verbs", "wrapped")
LAYOUTS = {"2x2": (2, 2), "2x4": (2, 4), "4x2": (4, 2)}  # hosts, and the GPUs of each


@dataclass(frozen=True)
class Setup:
    """The cluster: one of LAYOUTS, and one of NETWORKS."""

    layout: str = "2x2"
    network: str = "tcp"

    def healable(self, columns: Iterable[str], stack: str) -> list[str]:
        """Returns the columns without those whose fault ends a job on the net plugin, as it does on NCCL alone."""
        ending = {"verbs": ("down",), "wrapped": ("dead", "down")}.get(self.network, ())
        return [each for each in columns if stack == "kernels" or each not in ending]

    def hosts_for(self, program: Program, rate: float | None) -> Training:
        """They get more GPUs if the program needs them."""
        hosts, gpus = LAYOUTS[self.layout]
        job = Training(max(gpus, 2 * program.gpus // hosts), rate, hosts, verbs=self.network == "verbs")
        if self.network == "wrapped":
            job.install_site_plugin()
        return job


@dataclass(frozen=True)
class Column:
    """A fault, and the steps that it lasts under Theseus. NCCL alone does not adapt, and needs only `nccl_steps`."""

    title: str
    fault: Fault
    steps: int
    nccl_steps: int = 3


# In the order in which one job goes through them: what may leave it changed comes late.
COLUMNS = {
    "healthy": Column("healthy", Fault(), 12, 12),
    "gpu": Column("a slow GPU", Fault(gpu=2), 6),
    "half": Column("a NIC at a half", Fault(nic=0.5), 20),
    "tenth": Column("a NIC at a tenth", Fault(nic=0.1), 25),
    "dead": Column("a dead NIC", Fault(nic=0), 10),
    "down": Column("a link down", Fault(nic=0, link_down=True), 10),
}
MOST_STEPS = WARM_UP + sum(
    column.steps + (LONGEST_RECOVERY if column.fault.nic < 1 else RECOVERY) for column in COLUMNS.values()
)


@dataclass(frozen=True)
class Row:
    """A program, and the speed of GPUs at which communication is about a fifth of its step."""

    program: Program
    flops: float


def _row(name: str, width: int, layers: int, tokens: int, flops: float) -> tuple[str, Row]:
    return name, Row(Program(name, MOST_STEPS, width, layers, tokens), flops)


ROWS = dict(
    [
        _row("ddp", 256, 2, 16, 1e8),
        _row("fsdp", 224, 2, 16, 6e7),
        _row("fsdp_bf16", 288, 2, 16, 1e8),
        _row("hsdp", 352, 2, 16, 1.4e8),
        _row("tp_fsdp", 256, 2, 16, 4e7),
        _row("pipeline", 32, 1, 16384, 1e9),
        _row("moe", 32, 1, 8192, 3e8),
        _row("llama", 192, 1, 16, 6e7),
        _row("trainer", 192, 1, 16, 7e7),
        _row("megatron", 352, 2, 16, 2e8),
        _row("graph", 208, 2, 16, 5e7),
    ]
)
