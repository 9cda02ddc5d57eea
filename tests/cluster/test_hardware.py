"""What the agents of a running job read from the real kernel reaches the job's findings."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest
from cluster.watch import flow, until

from theseus_py.testbed import Testbed

RANK = """
import time, numpy, theseus_py
with theseus_py.Communicator.from_env() as world:
    while True:
        time.sleep(0.1)
        world.all_reduce(numpy.zeros(1 << 18, "float32"))
        if world.rank == 0:
            print("reduced", flush=True)
"""
DROP = (
    "add table ip t; add chain ip t c { type filter hook prerouting priority 0; }; "
    "add rule ip t c iifname eth2 numgen random mod 100 < 3 drop"
)
ETHTOOL = """
from theseus_py.agent.hardware.readers.ethtool import Statistics
assert Statistics("eth0", "peer_.*").read() == {"peer_ifindex": int(open("/sys/class/net/eth0/iflink").read())}
assert Statistics("absent", ".*").read() == {}
"""


def test_a_drivers_counters_are_read_by_name(bed: Testbed) -> None:
    assert bed.start(0, [sys.executable, "-c", ETHTOOL]).wait(60) == 0


@pytest.mark.realtime
@pytest.mark.skipif(shutil.which("nft") is None, reason="nft is missing: install nftables")
def test_a_job_names_loss_a_neighbour_and_an_unplugged_cable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("THESEUS_AGENT")
    lines: list[str] = []
    settings = {"THESEUS_STATE_DIR": str(tmp_path / "state"), "THESEUS_RECORD_DIR": str(tmp_path)}
    with Testbed(hosts=3, nics=3, rate="50mbit", burst=16 << 10) as bed:
        job = bed.launch([sys.executable, "-c", RANK], environment=settings, on_line=lambda _, line: lines.append(line))

        def told() -> str:
            """Notes are only in the record."""
            job.pump(0.1)
            return "".join([*lines, *(file.read_text() for file in tmp_path.glob("*.jsonl"))])

        def hear(words: str, times: int = 1) -> None:
            until(lambda: told().count(words) >= times, words)

        hear("reduced", 20)
        assert bed.start(1, ["nft", DROP]).wait(10) == 0
        hear("NIC eth2 of host host1 loses about")
        assert "is shared" not in told()
        flow(bed, source=0, sink=2, nic=0, port=7000)
        hear("NIC eth0 of host host0 is shared")
        bed.set_link(2, 1, up=False)
        hear("NIC eth1 of host host2 has lost its link")
