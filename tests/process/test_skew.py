"""Uneven all-to-all, and sends and receives, on processes that have their own NICs: exact results, and even loads."""

from __future__ import annotations

import contextlib
import random
import signal
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from gpu_machine.system import EMULATED, gpu_settings
from process.processes import Ranks
from process.test_context import Log, environment, schedules_run, traces
from process.test_rdma import needs_verbs, over_verbs

from theseus_py.errors import InvalidArgument

Matrix = list[list[int]]
LARGE = 60_000  # elements


class Job:
    """Ranks that run skew_bodies.serve."""

    def __init__(self, ranks: Ranks, log: Log) -> None:
        self.ranks, self.log = ranks, log
        self.nics = [report["nics"][0] for report in ranks.wait_for("nics")]

    def ask(self, do: str, **arguments: Any) -> list[dict[str, Any]]:
        self.ranks.tell(do=do, **arguments)
        return self.ranks.wait_for("done")

    def loads(self, how: str, matrix: Matrix) -> tuple[list[float], ...]:
        """Runs an exchange. Returns what each rank's NIC has sent, and received, in units of a LARGE message."""
        reports = self.ask("exchange", how=how, matrix=matrix)
        ends = (sum((Counter(dict(report[end])) for report in reports), Counter()) for end in ("sent", "received"))
        return tuple([end[nic] / (4 * LARGE) for nic in self.nics] for end in ends)

    def install(self, schedule: str = "auto") -> None:
        self.ask("install", position=self.log.position, schedule=schedule)

    def end(self) -> list[list[str]]:
        """Returns the schedules of the uneven all-to-alls of each rank, after checking that their ids are equal."""
        self.ranks.tell(do="end")
        assert {each.wait_for_end() for each in self.ranks.all} == {0}
        runs = [[bar for bar in schedules_run(trace) if bar[1] == "AllToAllV"] for trace in traces(self.log)]
        assert len({tuple(request for request, _, _ in run) for run in runs}) == 1
        return [[schedule for _, _, schedule in run] for run in runs]


@contextlib.contextmanager
def job_on(hosts: Sequence[int], folder: Path, **settings: str) -> Iterator[Job]:
    def place(rank: int) -> dict[str, str]:
        return {"THESEUS_HOST": f"host{hosts[rank]}", "THESEUS_NICS": f"127.0.{hosts[rank] + 1}.{rank + 1}"}

    log = Log(folder)
    with Ranks("skew_bodies.serve", len(hosts), place, {**environment(log), **settings}) as ranks:
        yield Job(ranks, log)


def about(*loads: float) -> Any:
    return pytest.approx(loads, abs=0.05)  # message headers count too


# Ranks 1 and 2 receive three times as much as their neighbours.
HOT = [[LARGE, 3 * LARGE, 3 * LARGE, LARGE]] * 4
EVEN = [[LARGE] * 4] * 4


def transposed(matrix: Matrix) -> Matrix:
    return [list(column) for column in zip(*matrix, strict=True)]


def test_skew_is_measured_in_every_call_unless_a_policy_decides(tmp_path: Path) -> None:
    # Without failover, so that a stalled process does not move bytes to another NIC.
    with job_on([0, 0, 1, 1], tmp_path, THESEUS_FAILOVER="0") as job:
        assert job.loads("call", HOT) == (about(4, 4, 4, 4), about(4, 4, 4, 4))
        job.loads("call", EVEN)  # too early for the ranks to have agreed that the network is slow
        assert job.loads("call", transposed(HOT)) == (about(4, 4, 4, 4), about(4, 4, 4, 4))
        job.loads("call", [[1, 300, 300, 0]] * 4)
        job.loads("one_group", HOT)
        job.loads("one_group", [[1, 300, 300, 0]] * 4)  # too small to become a request

        job.log.append(kind="attribute", name="skew")
        job.log.append(kind="schedule", name="even", collective="AllToAllV", algorithm="direct", usable="skew < 1.4")
        job.log.append(kind="schedule", name="hot", collective="AllToAllV", algorithm="relay", usable="skew >= 1.4")
        job.install("even")
        assert job.loads("call", HOT)[1] == about(2, 6, 6, 2)
        assert job.loads("one_group", HOT)[1] == about(2, 6, 6, 2)
        job.log.append(kind="update", name="skew", elements=[(0, 1.5)])
        job.install("hot")
        assert job.loads("call", HOT)[1] == about(4, 4, 4, 4)
        assert job.end() == [["relay", "direct", "relay", "direct", "relay", "even", "even", "hot"]] * 4


def test_on_a_slow_network_even_traffic_is_relayed_from_the_third_call(tmp_path: Path) -> None:
    with job_on([0, 0, 1, 1], tmp_path, THESEUS_NIC_RATE="100Mbit") as job:
        for how in ("call", "one_group", "call"):
            job.loads(how, EVEN)
        assert job.end() == [["direct", "direct", "relay"]] * 4


@pytest.mark.realtime  # failover moves the bytes of a stalled process
def test_a_slow_nic_gets_its_share_of_relays_and_of_sends(tmp_path: Path) -> None:
    one_send = [[0, 0, 6 * LARGE, 0], [0] * 4, [0] * 4, [0] * 4]
    with job_on([0, 0, 1, 1], tmp_path) as job:
        job.log.append(kind="attribute", name="nic_ids", length=4)
        job.log.append(kind="attribute", name="nic_health", length=4, initial=1)
        job.log.append(kind="update", name="nic_ids", elements=list(enumerate(job.nics)))
        for health, share in ((0.5, 1 / 3), (0.03, 0)):
            job.log.append(kind="update", name="nic_health", elements=[(2, health)])
            job.install()
            # Failover may send some bytes again, so the slow NIC's share is checked loosely from above.
            sent, received = job.loads("call", EVEN)
            assert max(sent[2], received[2]) < 4 * share + 0.6
            assert min(sent[3], received[3]) > 4 * (1 - share) - 0.6
            # Its rank's neighbour is taken to need its own NIC too.
            assert job.loads("without_empty_messages", one_send)[1][3] > 6 * (1 - 2 * share) - 0.6


@pytest.mark.slow
def test_groups_of_any_shape_deliver_and_only_matching_ones_become_requests(tmp_path: Path) -> None:
    draw = random.Random(1)
    hosts = [0, 1, 0, 2, 1, 0]

    def matrix() -> Matrix:
        counts = [[draw.choice([0, 5, 5000, draw.randrange(3 * LARGE)]) for _ in hosts] for _ in hosts]
        counts[0][5], counts[2][1], counts[3][4] = 5, 0, 3 * LARGE
        return counts

    separate = ["without_empty_messages", "several_groups_against_one", "shifted_by_one_message"]
    requests = ["call", "one_group", "late_rank"]
    with job_on(hosts, tmp_path, THESEUS_SLOTS="2", THESEUS_SLOT_BYTES="8K") as job:
        for first, second in zip(separate, requests, strict=True):
            for how in (first, "one_group", second):
                job.loads(how, matrix())
        assert {len(schedules) for schedules in job.end()} == {6}


def test_counts_that_do_not_match_are_an_error_on_every_rank(tmp_path: Path) -> None:
    with job_on([0, 0, 1, 1], tmp_path) as job:
        for how, sender, count in (("call", 0, LARGE + 1), ("call", 1, 3), ("call", 2, 3), ("one_group", 0, 3)):
            expected = [list(row) for row in HOT]
            expected[sender][3] = count
            for report in job.ask("mismatch", matrix=HOT, expected=expected, how=how):
                assert "mismatched calls" in report["error"]


@pytest.mark.parametrize("how", ["call", "one_group"])
def test_a_dead_gateway_is_an_error_on_every_other_rank(tmp_path: Path, how: str) -> None:
    with job_on([0, 0, 1, 1], tmp_path) as job:
        job.loads(how, HOT)
        job.ranks.tell(3, do="exchange", how=how, matrix=HOT)
        job.ranks[3].signal(signal.SIGKILL)
        for report in job.ranks.wait_for("crash", 3):
            assert "rank 3" in report["message"]


@pytest.mark.parametrize("how", ["call_on_gpu", "one_group_on_gpu"])
@pytest.mark.slow
def test_gpus_relay_on_our_kernels(tmp_path: Path, how: str) -> None:
    # The scratch memory holds a fraction of the call, so it takes several rounds.
    settings = {**gpu_settings(1), "THESEUS_FAILOVER": "0", "THESEUS_NCCL_CHUNK_BYTES": "1M"}
    with job_on([0, 0, 1, 1], tmp_path, **settings) as job:
        assert job.loads(how, HOT)[1] == about(2, 6, 6, 2)
        assert any(job.loads(how, HOT)[1] == about(4, 4, 4, 4) for _ in range(200))
        for _ in range(4):
            job.loads(how, transposed(HOT))
        assert all("relay" in schedules for schedules in job.end())


def test_gpus_without_adaptation_run_the_direct_algorithm_and_warn_of_it(tmp_path: Path) -> None:
    settings = {**gpu_settings(1), "THESEUS_ALGO": "AllToAllV:relay", "THESEUS_ADAPT": "off"}
    with job_on([0, 0, 1], tmp_path, **settings) as job:
        job.ask("exchange", how="call_on_gpu", matrix=[row[:3] for row in HOT[:3]])
        assert job.end() == [["direct"]] * 3
    assert "runs 'direct' in place of 'relay'" in "".join(job.ranks[0].errors)


def check_sends_of_gpus(job: Job) -> None:
    """Rank 0 sends to rank 2, whose NIC slows down and recovers. The first messages still take the rails of before."""
    one_send = [[0, 0, 30 * LARGE, 0], [0] * 4, [0] * 4, [0] * 4]
    job.log.append(kind="attribute", name="nic_ids", length=4)
    job.log.append(kind="attribute", name="nic_health", length=4, initial=1)
    job.log.append(kind="update", name="nic_ids", elements=list(enumerate(job.nics)))
    for health, share in ((1, 1), (0.5, 2 / 3), (0.03, 0), (1, 1)):
        job.log.append(kind="update", name="nic_health", elements=[(2, health)])
        job.install()
        job.loads("sends_on_gpu", one_send)
        # Failover may send some bytes again.
        assert job.loads("sends_on_gpu", one_send)[1][2:] == pytest.approx([30 * share, 30 * (1 - share)], abs=4)


@pytest.mark.slow
def test_sends_of_gpus_leave_a_slow_nic_and_come_back(tmp_path: Path) -> None:
    with job_on([0, 0, 1, 1], tmp_path, **gpu_settings(1)) as job:
        check_sends_of_gpus(job)


@needs_verbs
@pytest.mark.slow
def test_gpus_own_their_near_nics_and_send_over_the_others_through_host_memory(tmp_path: Path) -> None:
    """Each rank's topology file puts its GPU below one switch with the NIC of its number."""

    def place(rank: int) -> dict[str, str]:
        host, local = divmod(rank, 2)
        bus_ids = [f"0000:0{nic}:00.0" for nic in range(2)]
        (tmp_path / f"rxe{host}_{local}").mkdir()
        (tmp_path / bus_ids[local]).mkdir(exist_ok=True)
        (tmp_path / f"rxe{host}_{local}" / "device").symlink_to(tmp_path / bus_ids[local])
        near = f'<pci busid="ffff:ff:01.0"><pci busid="emu:0"/><pci busid="{bus_ids[local]}"/></pci>'
        (tmp_path / f"{rank}.xml").write_text(f'<cpu>{near}<pci busid="{bus_ids[1 - local]}"/></cpu>')
        return {
            "THESEUS_HOST": f"host{host}",
            "VERBS_PROCESS": str(rank),
            "NCCL_IB_HCA": f"rxe{host}",
            "NCCL_TOPO_FILE": str(tmp_path / f"{rank}.xml"),
            "NCCL_DEBUG_FILE": str(tmp_path / f"debug{rank}"),
        }

    log, places = Log(tmp_path), [place(rank) for rank in range(4)]
    verbs = over_verbs(VERBS_HOSTS="2", VERBS_NICS="2", VERBS_SYSFS=str(tmp_path))
    with Ranks("skew_bodies.serve", 4, places.__getitem__, {**environment(log), **EMULATED, **verbs}) as ranks:
        job = Job(ranks, log)
        assert len(set(job.nics)) == 4
        check_sends_of_gpus(job)
    told = (tmp_path / "debug1").read_text()
    assert "RDMA port rxe0_1 is near GPU" in told
    assert "sends to rank 2 on rail 0 by GPUDirect" in (tmp_path / "debug0").read_text()
    assert "through host memory: the distance" not in told


def test_a_schedule_needs_one_of_the_algorithms(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="AllToAllV needs one of the algorithms auto, direct, relay"):
        Log(tmp_path).append(kind="schedule", name="typo", collective="AllToAllV", algorithm="relays")
