"""The net plugin at its default timeouts, on the real kernel. tests/unit/rdma_paths simulates longer outages."""

# ruff: noqa: F811
from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest
from abi import binding
from abi.test_net_choice import site  # noqa: F401
from abi.test_net_plugin import TCP, emulated_verbs, library  # noqa: F401
from cluster.marking import lacking

FULL_SHM = ["sh", "-c", 'mount -t tmpfs -o size=4k none /dev/shm && echo >/dev/shm/filler && exec "$@"', "sh"]


@pytest.mark.parametrize(
    ("network", "case", "seconds"),
    [
        *((network, "forks", 0) for network in ("tcp", "verbs", "site")),
        *((network, "control_out", 1) for network in ("verbs", "site")),
        pytest.param("tcp", "all_nics_out", 15, marks=pytest.mark.slow),
        pytest.param("tcp", "closed_before_a_late_receiver", 4, marks=pytest.mark.slow),
        pytest.param("tcp", "killed_ranks", 0, marks=pytest.mark.slow),
        pytest.param("one_nic", "all_nics_out", 4, marks=pytest.mark.slow),
        pytest.param("tcp", "data_refused", 0, marks=pytest.mark.exhaustive),
        pytest.param("site", "killed_ranks", 0, marks=pytest.mark.exhaustive),
        pytest.param("tcp", "all_nics_out", 60, marks=pytest.mark.exhaustive),
        pytest.param("site", "control_out", 70, marks=pytest.mark.exhaustive),
        pytest.param("site", "devices_of_site_out", 70, marks=pytest.mark.exhaustive),
        pytest.param("tcp", "stopped_ranks", 20, marks=pytest.mark.exhaustive),
        pytest.param("site", "stopped_ranks", 20, marks=pytest.mark.exhaustive),
    ],
)
@pytest.mark.timeout(300)
def test_the_plugin_fares_as_nccl_would(library: str, site: dict, network: str, case: str, seconds: int) -> None:
    if lacking("nft") or not all(map(shutil.which, ("nft", "ip", "ss"))):
        pytest.skip("no network namespace with a firewall: install nftables and iproute2, and run as root")
    settings = emulated_verbs() if network == "verbs" else site if network == "site" else TCP
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_TIMEOUT")} | settings
    if network == "one_nic":
        environment["THESEUS_NICS"] = "lo"
    environment["PYTHONPATH"] = f"{binding.REPOSITORY}:{binding.REPOSITORY / 'tests'}"
    command = ["unshare", "-Urnm" if os.getuid() else "-nm", *FULL_SHM, sys.executable, "-m", "abi.outages.cases"]
    done = subprocess.run(
        [*command, library, case, str(seconds)],
        env=environment,
        capture_output=True,
        text=True,
        timeout=250,
        check=False,
    )
    assert done.returncode == 0, done.stderr
