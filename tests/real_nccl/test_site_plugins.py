"""Under `theseus run`, a site's plugins hear from NVIDIA's NCCL what they hear without Theseus."""

from collections import Counter

import pytest

from benchmarks.rigs.binding import library_folder
from benchmarks.rigs.cluster import STOCK, UNDER_THESEUS, WATCHED, Cluster
from real_nccl.jobs import PATH
from real_nccl.site_setup import COLLECTIVES, KERNELS, STEPS, build_plugins
from theseus_py.testbed import missing


@pytest.fixture
def cluster(newest):
    if missing():
        pytest.skip(f"{missing()[0]}: install pyroute2 and run as root")
    with Cluster(newest, hosts=2, ranks_per_host=1, rate=None) as made:
        yield made


def heard(cluster, launcher, settings, case="sums_and_messages"):
    """Counts the plugins' lines. NCCL repeats a state while it waits, so those count once."""
    cluster.start(f"real_nccl.cases.{case}", launcher, PATH | {"SITE_MASK": str(COLLECTIVES)} | settings)
    cluster.results()
    lines = Counter(line.strip().removeprefix("site: ") for _, line in cluster.lines if line.startswith("site: "))
    return {line: 1 if line.startswith("state") else count for line, count in lines.items()}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("version", "mask", "case", "watches"),
    [
        (8, STEPS | KERNELS, "two_communicators_in_turn", False),
        (4, COLLECTIVES, "graph_launched_again", True),
        (5, STEPS, "graph_launched_again", False),
        (6, KERNELS, "two_communicators_in_turn", True),
        (7, 0, "sums_and_messages", False),
    ],
)
def test_a_profiler_gets_the_events_that_it_asks_for(cluster, tmp_path, version, mask, case, watches):
    settings = {"NCCL_PROFILER_PLUGIN": build_plugins(tmp_path / "site.so", version), "SITE_MASK": str(mask)}
    alone = heard(cluster, STOCK, settings, case)
    assert alone[f"init {version}"] and any(line.startswith("start") for line in alone) == bool(mask)
    assert heard(cluster, WATCHED if watches else UNDER_THESEUS, settings, case) == alone
    assert "profiler" not in cluster.said(10_000)


def in_the_settings_file(folder):
    library = build_plugins(folder / "site.so", 5)
    (folder / "nccl.conf").write_text(
        f"NCCL_TUNER_PLUGIN={library}\nNCCL_PROFILER_PLUGIN={library}\r\nNCCL_PROFILER_PLUGIN=none\n"
    )
    return {"NCCL_CONF_FILE": str(folder / "nccl.conf")}


def in_the_net_plugin(folder):
    """It gets a working transport by linking to ours."""
    ours = library_folder().resolve()
    linked = ["-Wl,--no-as-needed", f"-L{ours}", f"-Wl,-rpath,{ours}", "-lnccl-net-theseus"]
    build_plugins(folder / "libnccl-net.so", 5, *linked)
    return {"NCCL_NET": "Theseus"}


def by_the_default_names(folder):
    for kind in ("profiler", "tuner"):
        build_plugins(folder / f"libnccl-{kind}.so", 5)
    return {}


def in_a_list(folder):
    first, second = (build_plugins(folder / f"site{version}.so", version) for version in (5, 6))
    (folder / "nccl.conf").write_text(f"NCCL_TUNER_PLUGIN={first}\nNCCL_PROFILER_PLUGIN={first},{second}\n")
    return {"NCCL_CONF_FILE": str(folder / "nccl.conf")}


def by_a_suffix(folder):
    for kind in ("profiler", "tuner"):
        build_plugins(folder / f"libnccl-{kind}-site.so", 5)
    return {"NCCL_PROFILER_PLUGIN": "site", "NCCL_TUNER_PLUGIN": "site"}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "install", [in_the_settings_file, in_the_net_plugin, by_the_default_names, in_a_list, by_a_suffix]
)
def test_plugins_are_found_where_nccl_finds_them(cluster, tmp_path, install):
    searched = cluster.release.environment(tmp_path)["LD_LIBRARY_PATH"]
    settings = install(tmp_path) | {"LD_LIBRARY_PATH": f"{searched}:{tmp_path}"}
    alone = heard(cluster, STOCK, settings)
    assert {"init", "start", "tune"} <= {line.split()[0] for line in alone}
    assert heard(cluster, UNDER_THESEUS, settings) == alone


def test_a_profiler_of_an_old_version_runs_alone_and_averages_stay_guarded(cluster, tmp_path):
    assert heard(cluster, WATCHED, {"NCCL_PROFILER_PLUGIN": build_plugins(tmp_path / "site.so", 3)})["init 3"] == 2
    for words in ("runs alone", "NCCL_PAT_ENABLE=0"):
        assert [rank for rank, line in cluster.lines if words in line] == [0]


@pytest.mark.exhaustive
def test_a_profiler_that_does_not_load_is_named_once(cluster):
    assert heard(cluster, WATCHED, {"NCCL_PROFILER_PLUGIN": "mistyped"}) == {}
    assert [rank for rank, line in cluster.lines if "libnccl-profiler-mistyped.so" in line] == [0]
