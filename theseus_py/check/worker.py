"""The child processes of a check: `survey`, `rank RANKS` (one rank), or `all RANKS` (all ranks on one thread)."""

from __future__ import annotations

import os
import sys

from theseus_py.settings import restore_defaults
from theseus_py.spawn import die_with_parent, end_with, report

# Settings that describe the machine, and the log level. The others are the job's, such as its agents and its address.
_KEPT = (
    "THESEUS_NVRTC",
    "THESEUS_KERNEL",
    "THESEUS_P2P",
    "THESEUS_SHM",
    "NCCL_CONF_FILE",
    "NCCL_DEBUG",
    "NCCL_P2P_DISABLE",
    "NCCL_SHM_DISABLE",
    "NCCL_SOCKET_",
)
FIXED_SCHEDULES = {"THESEUS_AGENT": "off", "THESEUS_ADAPT": "off", "THESEUS_TUNE": "off"}


def _isolate() -> None:
    own = {"THESEUS_DEVICE": "cuda", **FIXED_SCHEDULES}
    os.environ.update(own)
    restore_defaults(
        lambda name: name.startswith(("THESEUS_", "NCCL_")) and not name.startswith(_KEPT) and name not in own
    )


def _work(mode: str, argument: str = "") -> None:
    """The settings are changed first, because the library reads them once."""
    if mode == "survey":
        os.environ["THESEUS_DEVICE"] = "auto"
        from theseus_py import _core

        report("survey", machine=_core.checked_gpus())
        return
    _isolate()
    from theseus_py import Communicator, device, init_all
    from theseus_py.check.trials import try_on_gpus

    if mode == "all":
        try_on_gpus(init_all(int(argument), [rank % device.count() for rank in range(int(argument))]))
    else:
        try_on_gpus([Communicator.from_env(device=int(os.environ["RANK"]) % device.count())])


def main() -> None:
    """Entry point of a child."""
    die_with_parent()
    try:
        _work(*sys.argv[1:])
    except Exception as error:
        end_with(error)
