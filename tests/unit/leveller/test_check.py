"""`leveller check` gives a verdict only on evidence, and only to a peer with the secret."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from leveller.channel import connect
from leveller.check.host import busy_seconds, sysctls
from leveller.check.listener import listen
from leveller.check.probes import ProbeSender
from leveller.check.sender import measure
from leveller.check.verdict import Probe, judge_marks, judge_order
from leveller.cli.check import _measure

SECRET = b"a secret of the cluster"


@pytest.mark.parametrize("offset", [-3600.0, 7.0])
@pytest.mark.parametrize(
    ("low", "high", "held", "full", "verdict"),
    [
        (0.01, 0.001, 0.0, False, "yes"),
        (0.01, 0.01, 0.0, False, "no"),
        (0.01, 0.007, 0.0, False, "unknown"),
        (0.0001, 0.0, 0.0, False, "unknown"),
        (0.01, 0.001, 0.01, False, "unknown"),
        (0.01, 0.01, 0.0, True, "unknown"),
        (0.01, 0.01, None, False, "unknown"),
    ],
)
def test_order(low: float, high: float, held: float | None, full: bool, verdict: str, offset: float) -> None:
    pair = (Probe(0, 0, held, offset + low), Probe(8, 8, 0.0, offset + high))
    assert judge_order([pair] * 50, [Probe(8, 8, 0.0, offset)], full).verdict == verdict


def test_a_short_stall_or_lost_probes_decide_nothing() -> None:
    quick, slow, lost = Probe(0, 0, 0.0, 0.0), Probe(0, 0, 0.0, 0.1), Probe(0, None, 0.0)
    assert judge_order([(slow, slow)] * 15 + [(quick, quick)] * 35, [quick], False).evidence == "nothing was congested"
    assert judge_order([(lost, quick)] * 50, [quick], False).verdict == "unknown"


def test_a_dropped_mark_is_a_fault_but_blocked_udp_is_not() -> None:
    assert judge_marks([Probe(0, 0), Probe(8)]).verdict == "no"
    assert judge_marks([Probe(0), Probe(8)]).verdict == "unknown"
    assert judge_marks([Probe(0, 0), Probe(8), Probe(8, 8)]).verdict == "yes"


def test_sysctls(tmp_path: Path) -> None:
    assert [each.verdict for each in sysctls(tmp_path)] == ["unknown"] * 2
    for timeout, buffer, verdict in ((200_000, 4 << 20, "no"), (2_000_000, 500_000, "yes")):
        (tmp_path / "tcp_rto_min_us").write_text(f"{timeout}\n")
        (tmp_path / "tcp_wmem").write_text(f"4096\t16384\t{buffer}\n")
        assert [each.verdict for each in sysctls(tmp_path)] == [verdict] * 2


def test_only_a_nic_with_a_speed_can_be_busy(tmp_path: Path) -> None:
    for name, speed in (("real", "1000"), ("virtual", "-1")):
        (tmp_path / name / "statistics").mkdir(parents=True)
        (tmp_path / name / "speed").write_text(speed)
        (tmp_path / name / "statistics/tx_bytes").write_text("250000000")
    assert busy_seconds(tmp_path) == {"real": pytest.approx(2)}


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_the_far_end_refuses_another_secret_and_goes_on(host: str) -> None:
    async def run() -> None:
        try:
            server = await listen(host, 0, SECRET)
        except OSError:
            pytest.skip(f"this machine lacks the address {host}: set net.ipv6.conf.lo.disable_ipv6=0")
        with closing(server):
            port = server.sockets[0].getsockname()[1]
            with pytest.raises(ValueError, match="same secret"):
                await _measure(host, port, SECRET.upper(), 2)
            with closing(await connect(host, port, SECRET)) as channel:
                assert [each.verdict for each in await measure(channel, [40])] == ["yes"]

    asyncio.run(run())


def test_a_probe_that_this_host_refuses_to_send_is_explained() -> None:
    sock = Mock(sendto=Mock(side_effect=PermissionError(1, "Operation not permitted")))
    with pytest.raises(OSError, match=r"DSCP 8 .*not permitted.*firewall"):
        ProbeSender(sock, ("127.0.0.1", 9), b"token").send(8)
