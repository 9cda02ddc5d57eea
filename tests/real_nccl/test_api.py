"""Each function and each config member of NCCL gives under Theseus what it gives on NVIDIA's NCCL alone."""

import pytest
from abi.table import read_table

from benchmarks.rigs.binding import CollConfig, Config
from real_nccl.jobs import ALONE, run

CASES = [
    "parameters",
    "collectives",
    "simulation",
    "teams",
    "memory",
    "device_communicator",
    "non_blocking",
    "life_cycle",
    "library",
]
# Values that are not NCCL's defaults.
COMMUNICATOR_OPTIONS = [
    {"blocking": 0, "cgaClusterSize": 0, "minCTAs": 1, "maxCTAs": 1, "netName": "Socket", "commName": "data"},
    {"splitShare": 1, "shrinkShare": 1, "trafficClass": 8, "collnetEnable": 1, "CTAPolicy": 1, "nvlsCTAs": 4},
    {"nChannelsPerNetPeer": 1, "nvlinkCentricSched": 1, "graphUsageMode": 1, "graphStreamOrdering": 0},
    {"numRmaCtx": 2, "numRmaSig": 2, "maxP2pPeers": 1, "launchOrderImplicit": 1, "trafficClass": -1},
    {"rmaEagerInit": 1, "numRmaCtx": 0, "hostCftMode": 2, "nvlsHostMode": 1, "CTAPolicy": 2},
]
CALL_OPTIONS = [
    {"minCTAs": 2},
    {"maxCTAs": 1},
    {"nvlsCTAs": 2},
    {"cgaClusterSize": 0},
    {"algSelection": "tree"},
    {"algSelection": "nvls", "forceAlgSelection": 0},
    {"CTAPolicy": 2},
    {"userProfilerTag": 7},
    {"launchCompletionEvent": True},
    {"ext": True},
]


def members_of(struct):
    return [name for name, _ in struct._fields_[3:]]


def on_both(release, function, ranks=2, **arguments):
    return [run(release, engine, f"api_cases.{function}", ranks, **arguments) for engine in (ALONE, "nccl")]


def differences(alone, ours):
    return [
        f"rank {rank}, {case}: NCCL has {expected}, we have {found}"
        for rank, cases in enumerate(alone)
        for case, seen in cases.items()
        for expected, found in zip([*seen, "no more"], [*ours[rank][case], "no more"], strict=False)
        if expected != found
    ]


def test_every_function(newest):
    alone, ours = on_both(newest, "observe", 3, cases=CASES)
    assert differences(alone, ours) == []
    assert {each.name for each in read_table()} - {name for seen in alone[0].values() for name, *_ in seen} == set()
    assert ["ncclCommWindowRegister", "0", "True"] in alone[0]["memory"]
    assert ["ncclGroupSimulateEnd", "0", "True"] in alone[0]["simulation"]


def test_where_nccl_has_no_windows(newest):
    alone, ours = on_both(newest, "observe", settings={"NCCL_CUMEM_ENABLE": "0"}, cases=["teams", "memory"])
    assert differences(alone, ours) == []
    assert ["ncclCommWindowRegister", "0", "False"] in alone[0]["memory"]


@pytest.fixture
def logged(tmp_path):
    return {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "ENV", "NCCL_DEBUG_FILE": str(tmp_path / "log.%p")}


def test_every_option_of_a_communicator(newest, logged):
    assert set().union(*COMMUNICATOR_OPTIONS) == set(members_of(Config))
    alone, ours = on_both(newest, "communicator_options", settings=logged, configs=COMMUNICATOR_OPTIONS)
    assert [len(each[0]) for each in alone[0]] == [len(each) for each in COMMUNICATOR_OPTIONS], alone[0]
    assert ours == alone


@pytest.mark.exhaustive
@pytest.mark.parametrize("value", [-1, 0, 3])
def test_options_at_the_ends_of_their_ranges(newest, logged, value):
    configs = [{name: value} for name in members_of(Config) if not name.endswith("Name")]
    alone, ours = on_both(newest, "communicator_options", 1, settings=logged, configs=[{}, *configs])
    assert ours == alone and "refused" in alone[0]


def test_every_option_of_a_call(newest):
    assert set().union(*CALL_OPTIONS) == set(members_of(CollConfig))
    numbers = ("minCTAs", "maxCTAs", "nvlsCTAs", "cgaClusterSize", "forceAlgSelection", "CTAPolicy")
    odd = [{name: value} for name in numbers for value in (-1, 0, 99)] + [{"minCTAs": 2, "maxCTAs": 1}]
    alone, ours = on_both(newest, "call_options", configs=CALL_OPTIONS + odd)
    assert {result for _, result, _ in alone[0][: len(CALL_OPTIONS)]} == {"0"}
    assert ours == alone
