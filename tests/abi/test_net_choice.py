"""What the net plugin shows NCCL: its own devices, the site's plugin in a wrapper or untouched, or nothing."""

# ruff: noqa: F811
from __future__ import annotations

import ast
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from abi import binding
from abi.test_net_plugin import ASAN_BUILD, TCP, emulated_verbs, library  # noqa: F401
from site_plugin.build import build_sockets

from benchmarks.verbs.net_harness import INVALID_USAGE, REMOTE_ERROR, VERSIONS, TwoProcesses

PRELUDE = """
import ctypes as c, os, sys
from abi.net_cases import connection, traffic
from benchmarks.verbs.net_harness import *
def address(name, library=sys.argv[1]):
    find = c.CDLL(None).dlsym
    find.restype = c.c_void_p
    return find(c.c_void_p(c.CDLL(library)._handle), name.encode())
def load(newest=12):
    version = next(each for each in range(newest, 5, -1) if address(f"ncclNetPlugin_v{each}"))
    return Plugin(sys.argv[1], version)
def outcome(call, *arguments):
    try:
        return call(*arguments)
    except PluginError as error:
        return error.code
def show(plugin, device, members):
    return [getattr(plugin.properties(device), each) for each in members.split()]
"""
NAME = "print(repr(outcome(lambda: load().name)))"
LATER_RANK = {"RANK": "3", "WORLD_SIZE": "4"}


def python(settings: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | settings | {"PYTHONPATH": f"{binding.REPOSITORY}:{binding.REPOSITORY / 'tests'}"}
    done = subprocess.run(
        [sys.executable, *arguments], env=environment, capture_output=True, text=True, timeout=200, check=False
    )
    assert done.returncode == 0, done.stderr
    return done


def ask(library: str, settings: dict[str, str], *lines: str) -> tuple[Any, list[str]]:
    """Returns the value that these lines print, and the plugin's warnings."""
    done = python(settings, "-c", PRELUDE + "\n".join(lines), library)
    return ast.literal_eval(done.stdout), done.stderr.splitlines()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    path = build_sockets(tmp_path_factory.mktemp("site") / "libnccl-net.so", 12, "-DOTHER_TABLES")
    return TCP | {"THESEUS_NET_PLUGIN_NEXT": path, "SITE_NICS": "lo,lo,lo,lo"}


@pytest.fixture
def cards(tmp_path: Path) -> dict[str, str]:
    """Two ports and a virtual function of one card, and a card with an earlier path but a later address."""
    for nic, place in enumerate(["a/0000:c0:00.0", "b/0000:3b:00.1", "b/0000:3b:00.0", "b/0000:3b:02.3"]):
        (tmp_path / place).mkdir(parents=True)
        (tmp_path / f"rxe0_{nic}/ports/1").mkdir(parents=True)
        (tmp_path / f"rxe0_{nic}/ports/1/rate").write_text("200 Gb/sec (4X HDR)\n")
        (tmp_path / f"rxe0_{nic}/device").symlink_to(tmp_path / place)
    return emulated_verbs() | {"VERBS_SYSFS": str(tmp_path)}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "2 3b:00.0 1, 1 3b:00.0 2, 3 3b:00.0 3, 0 c0:00.0 1"),
        ({"NCCL_IB_MERGE_VFS": "0"}, "2 3b:00.0 1, 1 3b:00.0 2, 3 3b:02.0 1, 0 c0:00.0 1"),
        ({"NCCL_IB_DEVICE_PCI_ORDER": "0"}, "0 c0:00.0 1, 1 3b:00.0 1, 2 3b:00.0 2, 3 3b:00.0 3"),
    ],
)
def test_devices_are_ordered_and_placed_as_nccls(library: str, cards: dict, settings: dict, expected: str) -> None:
    found, _ = ask(
        library, cards | settings, "p = load()", "print([show(p, n, 'name pciPath port') for n in range(4)])"
    )
    assert b", ".join(b"%s %s %d" % (name[-1:], path[-7:], port) for name, path, port in found).decode() == expected


def test_fused_ports_share_each_message(library: str, cards: dict) -> None:
    found, _ = ask(
        library,
        cards | {"NCCL_IB_HCA": "=rxe0_2:1:5:7,rxe0_1::5:8,rxe0_3:1::7,rxe0_0"},
        "p = load()",
        "made = [outcome(p.fuse, parts) for parts in ([0, 1], [2, 3], [], [0, 0], [0, 4])]",
        "shown = [show(p, n, 'name speed ndevs railId planeId') for n in range(1, p.devices())]",
        "with connection(p, devices=(4, 5)) as ends:",
        "    def sent():",
        "        before = [traffic(n).bytes for n in (1, 2)]",
        "        transfer(*ends, [1 << 16])",
        "        return [(traffic(n).bytes - before[n - 1]) // 1024 for n in (1, 2)]",
        "    until(lambda: sent() == [32, 32] or None, 20)",
        "for devices in ((4, 3), (3, 4)):",
        "    with connection(p, devices=devices) as ends: transfer(*ends, [1 << 16] * 9)",
        "p.finalize()",
        "print([made, shown, load().devices()])",
    )
    shown = [[b"rxe0_1", 200_000, 1, 5, 8], [b"rxe0_3", 200_000, 1, -1, 7], [b"rxe0_0", 200_000, 1, -1, -1]]
    shown += [[b"rxe0_2+rxe0_1", 400_000, 2, 5, 0x4006], [b"rxe0_3+rxe0_0", 400_000, 2, -1, 0x4003]]
    assert found == [[4, 5, *[INVALID_USAGE] * 3], shown, 4]


def test_the_verbs_library_may_be_named(library: str) -> None:
    settings = emulated_verbs() | {"LD_LIBRARY_PATH": ""}
    settings["NCCL_IBVERBS_LIB"] = settings.pop("VERBS_LIBRARY")
    assert ask(library, settings, "print(load().properties().name)")[0] == b"rxe0_0"


def test_ports_stay_apart_on_request(library: str, cards: dict) -> None:
    settings = cards | {"NCCL_IB_MERGE_NICS": "0"}
    assert ask(library, settings, "print(outcome(load().fuse, [0, 1]))")[0] == INVALID_USAGE


@pytest.mark.parametrize(
    ("rdma", "settings", "name", "words"),
    [
        (True, "NCCL_IB_OOO_RQ=1", INVALID_USAGE, "NCCL's own transport runs"),
        (True, "NCCL_IB_OOO_RQ=1 NCCL_NET=Theseus", "Theseus", "runs without out-of-order"),
        (True, "NCCL_IB_OOO_RQ=0 NCCL_SOCKET_NTHREADS=4 NCCL_NET=IB", "IB", None),
        (True, "NCCL_NET=Socket", INVALID_USAGE, "NCCL_IB_DISABLE"),
        (False, "NCCL_IB_OOO_RQ=1 NCCL_NET=Socket", "Socket", None),
        (False, "NCCL_SOCKET_NTHREADS=4", INVALID_USAGE, "NCCL_SOCKET_NTHREADS"),
        (False, "NCCL_NET=IB", "IB", "its own transport over TCP"),
    ],
)
def test_no_feature_is_lost_silently(
    library: str, tmp_path: Path, rdma: bool, settings: str, name: Any, words: str | None
) -> None:
    (tmp_path / "nccl.conf").write_text(settings.replace(" ", "\n"))
    given = (emulated_verbs() if rdma else TCP) | {"NCCL_CONF_FILE": str(tmp_path / "nccl.conf")}
    found, warnings = ask(library, given, "outcome(load)", NAME)
    assert (found, [str(words) in line for line in warnings]) == (name, [True] * bool(words)), warnings


def test_data_direct_is_left_to_nccl(library: str, tmp_path: Path) -> None:
    source = "int mlx5dv_is_supported() { return 1; } int mlx5dv_get_data_direct_sysfs_path() { return 0; }"
    command = ["cc", "-shared", "-xc", "-", "-Wl,-soname,libmlx5.so.1", "-o", tmp_path / "mlx5.so"]
    subprocess.run(command, input=source, text=True, check=True)
    lines = [f"c.CDLL('{tmp_path}/mlx5.so')", NAME]
    name, [warning] = ask(library, emulated_verbs() | LATER_RANK, *lines)
    assert (name, "Data Direct" in warning) == (INVALID_USAGE, True)
    assert ask(library, emulated_verbs() | {"NCCL_IB_DATA_DIRECT": "0"}, *lines) == ("Theseus", [])


@pytest.mark.parametrize(
    ("release", "first", "words"),
    [(22501, b"rxe0_0", "fused ports"), (22903, b"rxe0_0", "GPU-initiated"), (22907, b"rxe0_2", None)],
)
def test_the_release_of_nccl_counts(
    library: str, cards: dict, tmp_path: Path, release: int, first: bytes, words: str | None
) -> None:
    source = f"void say() {{}} int ncclGetVersion(int* out) {{ *out = {release}; return 0; }}"
    subprocess.run(["cc", "-shared", "-xc", "-", "-o", tmp_path / "nccl.so"], input=source, text=True, check=True)
    logger = f"sys.modules[Plugin.__module__]._LOGGER = lambda _: c.CDLL('{tmp_path}/nccl.so').say"
    name, warnings = ask(library, cards, logger, "print(load().properties().name)")
    assert (name, [str(words) in line for line in warnings if "runs without" in line]) == (first, [True] * bool(words))


def test_the_sites_plugin_is_found_as_nccl_finds_it(library: str, site: dict, tmp_path: Path) -> None:
    path = Path(site["THESEUS_NET_PLUGIN_NEXT"])
    unnamed = TCP | {"SITE_NICS": "lo", "LD_LIBRARY_PATH": str(path.parent)}
    assert ask(library, unnamed, NAME) == ("Sockets", [])
    assert ask(library, unnamed | {"THESEUS_NET_PLUGIN_NEXT": "none"}, NAME) == ("Theseus", [])
    (tmp_path / "libnccl-net-mine.so").symlink_to(path)
    (tmp_path / "nccl.conf").write_text(f"NCCL_NET_PLUGIN={library},mistyped,mine\nNCCL_NET=sockets\n")
    in_file = {"LD_LIBRARY_PATH": str(tmp_path), "NCCL_CONF_FILE": str(tmp_path / "nccl.conf")}
    name, [warning] = ask(library, unnamed | in_file, NAME)
    assert (name, "libnccl-net-mistyped.so" in warning) == ("Sockets", True)


@pytest.mark.skipif(bool(ASAN_BUILD), reason="AddressSanitizer refuses RTLD_DEEPBIND: run make test")
def test_our_preloaded_symbols_do_not_replace_the_sites(library: str, site: dict) -> None:
    assert ask(library, site | {"LD_PRELOAD": library}, NAME) == ("Sockets", [])


@pytest.mark.skipif(bool(ASAN_BUILD), reason="AddressSanitizer must be preloaded first: run make test")
def test_preloading_leaves_the_sites_library_closed_if_unwanted_or_unsafe(
    library: str, site: dict, tmp_path: Path
) -> None:
    line = "print([load().name, os.environ['THESEUS_NET_PLUGIN_NEXT'] in open('/proc/self/maps').read()])"
    assert ask(library, site | {"LD_PRELOAD": library, "NCCL_NET": "Theseus"}, line) == (["Theseus", False], [])
    source = "long malloc_usable_size() { return 0; }"
    subprocess.run(["cc", "-shared", "-xc", "-", "-o", tmp_path / "malloc.so"], input=source, text=True, check=True)
    found, [warning] = ask(library, site | {"LD_PRELOAD": f"{library}:{tmp_path}/malloc.so"}, line)
    assert (found, "its own malloc" in warning) == (["Theseus", False], True)


@pytest.mark.parametrize("settings", [{}, {"SITE_OFFLOAD": "1"}], ids=["wrapped", "alone"])
def test_the_sites_devices_are_the_same_after_a_reload(library: str, site: dict, settings: dict) -> None:
    life = "def life(p): return [p.devices(), p.fuse([0, 1]), p.fuse([2, 3]), p.devices(), p.finalize()][:4]"
    found, _ = ask(library, site | settings | {"SITE_FUSES": "1"}, life, "print([life(load()), life(load())])")
    assert found == [[4, 4, 5, 6]] * 2


@pytest.mark.parametrize("settings", [{}, {"SITE_OFFLOAD": "1"}], ids=["wrapped", "alone"])
def test_the_site_gets_the_programs_traffic_class(library: str, site: dict, settings: dict) -> None:
    line = "print([Plugin(sys.argv[1], 12, n) and site('class')[0] for n in (0x41234560, 0x41234500, 0, 300, -1)])"
    assert ask(library, site | settings, "from site_plugin.cases import site", line)[0] == [0x60, -1, 0, 300, -1]


def test_the_wrapper_warns_of_lost_tags(library: str, site: dict) -> None:
    send, tag = (
        "with connection(load()) as ends: transfer(*ends, [9, 9])",
        "c.CDLL(sys.argv[1])._ZN7theseus11use_coflowsEv()",
    )
    _, lines = ask(library, site, send, "print('tagged', file=sys.stderr)", tag, send, NAME)
    assert ["Hermod's tags" in line for line in lines] == [False, True]


def test_our_transport_runs_if_the_sites_is_unwanted_or_has_no_network(library: str, site: dict) -> None:
    idle = {name: value for name, value in site.items() if name != "SITE_NICS"}
    for settings, words in ((site | {"NCCL_NET": "Theseus"}, "replaces"), (idle | LATER_RANK, "finds no network")):
        name, [warning] = ask(library, settings, "with connection(load()) as ends: transfer(*ends, [100])", NAME)
        assert (name, words in warning) == ("Theseus", True)


@pytest.mark.parametrize("version", [11, 12])
def test_finalize_may_follow_a_failed_init(library: str, tmp_path: Path, version: int) -> None:
    """NCCL 2.28.3 to 2.29.3 do that. Here the site's plugin has left its context behind, and ours has declined."""
    source = f"""static int init(void** context) {{ *context = (void*)8; return 2; }}
    void* ncclNetPlugin_v{version}[22] = {{"Site", init}};"""
    subprocess.run(["cc", "-shared", "-xc", "-", "-o", tmp_path / "site.so"], input=source, text=True, check=True)
    found, _ = ask(
        library,
        TCP | {"THESEUS_NET_PLUGIN_NEXT": str(tmp_path / "site.so"), "NCCL_SOCKET_NTHREADS": "4"},
        f"table, context = (c.c_void_p * 22).from_address(address('ncclNetPlugin_v{version}')), c.c_void_p()",
        "init = c.CFUNCTYPE(c.c_int, *[c.c_void_p] * 5)(table[1])(c.addressof(context), 7, None, None, None)",
        "print([init, c.CFUNCTYPE(c.c_int, c.c_void_p)(table[20])(context)])",
    )
    assert found == [INVALID_USAGE, 0]


def test_the_other_tables_are_the_sites_own(library: str, site: dict) -> None:
    kinds = ["CollNetPlugin", "GinPlugin", "RmaPlugin", "TunerPlugin", "Profiler"]
    names = [f"nccl{kind}_v{version}" for kind in kinds for version in range(1, 20)]
    both = [library, site["THESEUS_NET_PLUGIN_NEXT"]]
    (ours, theirs), _ = ask(library, site, "load()", f"print([[address(n, each) for n in {names}] for each in {both}])")
    assert (ours, sum(map(bool, ours))) == (theirs, len(kinds))


def test_a_plugin_of_another_version_runs_alone(library: str, tmp_path: Path) -> None:
    path = build_sockets(tmp_path / "site.so", 9)
    line = f"print([[address(f'ncclNetPlugin_v{{n}}', each) for n in range(12, 8, -1)] for each in {[library, path]}])"
    (ours, theirs), [warning] = ask(library, {"THESEUS_NET_PLUGIN_NEXT": path}, line)
    assert (ours, "version 9" in warning) == (theirs, True)


def test_a_plugin_with_device_offload_runs_alone(library: str, site: dict) -> None:
    both = [library, site["THESEUS_NET_PLUGIN_NEXT"]]
    line = f"print([c.string_at(address('ncclNetPlugin_v12', each) + 2 * 8, 20 * 8) for each in {both}])"
    (ours, theirs), [warning] = ask(library, site | {"SITE_OFFLOAD": "1"}, "load().pair()", line)
    assert (ours, "device offload" in warning) == (theirs, True)


def wrapped(library: str, settings: dict, case: str, version: int = 12) -> None:
    """The job's name keeps the rates of other tests out."""
    own = {"THESEUS_HEARTBEAT_TIMEOUT": "1", "THESEUS_JOB_ID": os.urandom(4).hex()}
    python(own | settings, "-m", "site_plugin.cases", library, str(version), case)


@pytest.mark.parametrize("version", VERSIONS)
def test_a_healthy_wrapper_forwards(library: str, site: dict, tmp_path: Path, version: int) -> None:
    wrapped(
        library, site | {"THESEUS_NET_PLUGIN_NEXT": build_sockets(tmp_path / "site.so", version)}, "healthy", version
    )


@pytest.mark.parametrize("memory", [{}, {"SITE_GPUS": "1"}], ids=["host", "gpu"])
@pytest.mark.parametrize(
    "case",
    [
        *("closed_during_detours", "closed_with_stuck_lanes", "aborted_during_a_detour", "lanes_die", "lost_pieces"),
        pytest.param("slow", marks=pytest.mark.realtime),
    ],
)
def test_the_wrappers_detours(library: str, site: dict, case: str, memory: dict) -> None:
    wrapped(library, site | memory, case)


@pytest.mark.realtime
def test_a_device_that_cannot_send_to_itself_gets_no_detour(library: str, site: dict) -> None:
    wrapped(library, site | {"SITE_GPUS": "1"}, "no_loopback")


def test_a_slow_call_of_the_sites_plugin_stops_no_other_connection(library: str, site: dict) -> None:
    wrapped(library, site, "blocked_call")


@pytest.mark.parametrize("case", ["stalled", "failing"])
def test_a_dead_device_is_left_to_the_sites_plugin(library: str, site: dict, case: str) -> None:
    wrapped(library, site | {"THESEUS_HEARTBEAT_TIMEOUT": "0.2"}, case)


@pytest.mark.parametrize("killed", ["sender", "receiver"])
def test_a_killed_end_of_a_wrapper_is_an_error_at_the_other(library: str, site: dict, killed: str) -> None:
    with TwoProcesses(library, [site, site]) as stream:
        stream.wait_for(10)
        getattr(stream, killed).kill()
        assert (stream.receiver if killed == "sender" else stream.sender).wait(60) == REMOTE_ERROR
