"""The releases of NVIDIA's NCCL that tests and benchmarks use, and ranks on them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from benchmarks.rigs import jobs
from benchmarks.rigs.cluster import NAMED_HOST
from benchmarks.rigs.machine import ROOT, RealNccl
from theseus_py.drop_in import NET_PLUGIN, library_path

_INSTALLED = Path(os.environ.get("THESEUS_TEST_REAL_NCCL", ROOT / "build" / "nccl")).resolve()
# The Makefile installs the same.
OLDEST, NEWEST = "2.21.5", "2.32.7"
# Those that PyTorch 2.10 to 2.13 ship, each with a PyTorch that imports on it.
OF_PYTORCH = {"2.27.5": "2.10.0", "2.28.9": "2.11.0", "2.29.7": "2.11.0"}
# NCCL takes the NICs for fast ones, and would choose the protocol of short calls, which doubles the bytes.
SIMPLE = {"NCCL_PROTO": "Simple"}


def lacking(version: str = NEWEST) -> str | None:
    """Returns why such ranks cannot run here, or None."""
    return None if release(version).folder.exists() else f"NCCL {version} is not unpacked: run make real-nccl ALL=1"


def release(version: str = NEWEST) -> RealNccl:
    """Returns the NCCL that the ranks use."""
    return RealNccl(_INSTALLED / version)


def rank_of(
    function: str, arguments: Mapping[str, object], folder: Path, *, theseus: bool, plugin: bool
) -> tuple[list[str], dict[str, str]]:
    """Returns the command and the settings of the ranks of one job, on a testbed with one NIC and one rank a host.

    theseus: whether Theseus stands before NCCL; plugin: whether NCCL sends by our net plugin or by its own sockets
    """
    settings = {"NCCL_SOCKET_IFNAME": "=eth0", "NCCL_OOB_NET_IFNAME": "=mgmt0", "NCCL_MAX_NCHANNELS": "1"}
    if plugin:
        settings |= {"NCCL_NET_PLUGIN": str(library_path(NET_PLUGIN)), "NCCL_NET": "Theseus"}
        settings["NCCL_SOCKET_IFNAME"] = "=mgmt0"
    folder.mkdir(exist_ok=True)
    environment = jobs.environment_of(release(), "nccl" if theseus else jobs.ALONE, folder, settings)
    return [*NAMED_HOST, *jobs.command_of(function, folder, arguments)], environment
