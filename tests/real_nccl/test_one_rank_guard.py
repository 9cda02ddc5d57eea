"""Before 2.29.7, NCCL can leave out the last elements of an Avg or PreMulSum on one rank. Theseus prevents that."""

import pytest
from abi.binding import library_folder

from benchmarks.rigs.real_nccl import NEWEST, OLDEST
from real_nccl.conftest import release_of
from real_nccl.jobs import ALONE, run

# Function, type, count, factor, in place; and the elements that NCCL alone leaves out.
CALLS = {
    ("ReduceScatter", "float16", (1 << 18) + 8, 1, False): 8,
    ("AllReduce", "float32", 4097, 3, True): 1,
    ("Reduce", "int32", 9002, 3, False): 2,
    ("AllReduce", "float32", 4099, 3, True): 0,
    ("AllReduce", "float32", 0, 1, False): 0,
}
RIGHT = [0] * len(CALLS)


def observe(version, engine, blocking=1, settings=None, notice="Theseus splits such calls"):
    function = "scaled_cases.wrong_elements_on_one_rank"
    [(wrong, said)] = run(release_of(version), engine, function, 1, 1, settings, calls=list(CALLS), blocking=blocking)
    return wrong, said.count(notice)


def test_nccl_alone_leaves_out_elements():
    assert observe(OLDEST, ALONE) == (list(CALLS.values()), 0)


@pytest.mark.parametrize("blocking", [1, 0])
def test_theseus_has_all_written_and_says_so_once(blocking):
    assert observe(OLDEST, "nccl", blocking) == (RIGHT, 1)


def test_a_mended_release_is_not_guarded():
    assert observe(NEWEST, "nccl") == (RIGHT, 0)


@pytest.mark.parametrize(
    ("version", "engine", "warnings"), [(OLDEST, ALONE, 1), (OLDEST, "nccl", 0), (NEWEST, ALONE, 0)]
)
def test_the_net_plugin_warns_where_nothing_guards_the_calls(version, engine, warnings):
    plugin = {"NCCL_NET_PLUGIN": str(library_folder().resolve() / "libnccl-net-theseus.so"), "NCCL_NET": "Theseus"}
    assert observe(version, engine, settings=plugin, notice="a plugin cannot prevent that")[1] == warnings
