"""The structure of csrc: includes only go down, folders stay small, pure folders do no I/O, C++ knows no Python."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import googletest
import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
CSRC = REPOSITORY / "csrc"

# Highest first; a folder may include itself and what stands after it.
# fmt: off
LAYERS = [
    "bindings", "net_check", "profiler", "net_plugin", "nccl_api", "process_group", "runtime", "engines", "ranks",
    "hot_swap", "resource", "observe", "select", "transport", "compiler", "schedule", "context", "priority", "kernels",
    "bootstrap", "drivers", "base",
]
# fmt: on
# Each is a library or program of its own, which no other layer links.
TOP_LAYERS = ["nccl_api", "net_plugin", "profiler", "net_check"]
# Beside the layers: on base alone, included by nothing but their own bindings.
SIDE_LAYERS = ["flowsim", "leveller_shim"]
# The sub-folders of a layer, highest first; "." is the layer's own files. A file may include its own sub-folder and
# those of a later entry. Sub-folders of one entry do not include each other.
ROOMS = {
    "engines": ["set", "host cuda nccl", ".", "plans", "program"],
    "ranks": [".", "calls priority"],
    "compiler": [".", "lowering", "scheduling algorithms codegen verify"],
    "transport": ["gpu", "multirail", "rail tcp verbs shm", "."],
    "bootstrap": ["agent control rendezvous", "."],
}
# The network backends of transport. No other sub-folder of it includes one: they meet only in transport/backend.h.
BACKENDS = {"tcp", "verbs"}
MAX_FILES = 30  # in one folder
PURE = {"select", "compiler", "schedule", "context", "priority", "flowsim"}
# What reads a clock, holds a thread or touches the world outside.
IMPURE_HEADERS = re.compile(
    r"sys/.*|unistd\.h|fcntl\.h|poll\.h|pthread\.h|netdb\.h|netinet/.*|arpa/.*|time\.h|signal\.h|dlfcn\.h|"
    r"thread|chrono|ctime|csignal|fstream|iostream|filesystem|future|mutex|shared_mutex|condition_variable|stop_token|semaphore"
)
PYTHON_HEADERS = re.compile(r"Python\.h|pybind11/.*|nanobind/.*|torch/.*")

Sources = dict[str, str]


def read_sources() -> Sources:
    """Return the text of every C++ file, by its path relative to csrc."""
    files = (path for suffix in ("h", "cc", "cuh", "def") for path in CSRC.rglob(f"*.{suffix}"))
    return {path.relative_to(CSRC).as_posix(): path.read_text() for path in sorted(files)}


def includes_of(text: str) -> list[tuple[str, str]]:
    """Return the includes of a file as (kind, name), kind being '"' or '<'; those in comments do not count."""
    code = re.sub(r"/\*.*?\*/", "", text, flags=re.DOTALL)
    return re.findall(r'^[ \t]*#[ \t]*include[ \t]*(["<])([^">]+)[">]', code, flags=re.MULTILINE)


def resolve(file: str, name: str, sources: Sources) -> str | None:
    """Return the path, relative to csrc, of an included file of ours; None for anything else."""
    folder = file.split("/")[0]
    return next((path for path in (name, f"{folder}/include/{name}") if path in sources), None)


def may_include(file: str, target: str) -> bool:
    """Return whether the layers allow a file of csrc to include another."""
    folder, below = file.split("/")[0], target.split("/")[0]
    if below in SIDE_LAYERS:
        return folder == below or file.startswith(f"bindings/{below}/")
    if folder in SIDE_LAYERS or any(file.startswith(f"bindings/{side}/") for side in SIDE_LAYERS):
        return below == "base"
    return LAYERS.index(below) >= LAYERS.index(folder)


def layer_faults(sources: Sources) -> Iterator[str]:
    """Name each include that points upwards, out of csrc's folders, or at a file that does not exist."""
    for file, text in sources.items():
        folder = file.split("/")[0]
        if folder not in LAYERS + SIDE_LAYERS:
            yield f"{file}: csrc/{folder} has no place in the layers; add it to LAYERS here and in cmake/Layers.cmake"
            continue
        for kind, name in includes_of(text):
            target = resolve(file, name, sources)
            if target is None:
                if kind == '"':
                    yield f'{file}: "{name}" is no file of csrc; ours are named from csrc, as in "base/result.h"'
            elif not may_include(file, target):
                yield f"{file}: {folder} may not include {target}, which does not stand below it"
            elif folder in TOP_LAYERS and target.split("/")[0] in set(TOP_LAYERS) - {folder}:
                yield f"{file}: {folder} may not include {target}, because the top layers do not link each other"


def include_graph(sources: Sources) -> dict[str, list[str]]:
    """Return the files of csrc that each file includes."""
    return {
        file: [target for _, name in includes_of(text) if (target := resolve(file, name, sources)) is not None]
        for file, text in sources.items()
    }


def room_of(file: str) -> str:
    """Return the sub-folder of its layer that a file is in."""
    parts = file.split("/")
    return parts[1] if len(parts) > 2 else "."


def room_faults(sources: Sources) -> Iterator[str]:
    """Name each include inside a layer that goes against ROOMS, and each file in a sub-folder that ROOMS lacks."""
    for file, targets in include_graph(sources).items():
        layer, room = file.split("/")[0], room_of(file)
        if layer not in ROOMS:
            continue
        level = {name: index for index, entry in enumerate(ROOMS[layer]) for name in entry.split()}
        if room not in level:
            yield f"{file}: add {room} to ROOMS"
            continue
        for target in targets:
            other = room_of(target)
            if not target.startswith(f"{layer}/") or other == room:
                continue
            if level.get(other, -1) <= level[room]:
                yield f"{file} may not include {target}, which does not stand below it"
            elif layer == "transport" and other in BACKENDS:
                yield f"{file} may not include the backend {target}: use transport/backend.h"


def cycle_faults(sources: Sources) -> Iterator[str]:
    """Name one cycle of includes, if there is any. Installed headers may form one: users include either end."""
    private = {file: text for file, text in sources.items() if "/include/" not in file}
    try:
        TopologicalSorter(include_graph(private)).prepare()
    except CycleError as error:
        yield " < ".join(error.args[1])


def size_faults(sources: Sources) -> Iterator[str]:
    """Name each folder with more than MAX_FILES source files."""
    sizes = Counter(file.rpartition("/")[0] for file in sources)
    yield from (f"{folder} has {size} files: split it by subject" for folder, size in sizes.items() if size > MAX_FILES)


def impurity_faults(sources: Sources) -> Iterator[str]:
    """Name each way from a file of a pure folder to a header that reads a clock, holds a thread or does I/O."""
    for file in sources:
        if file.split("/")[0] not in PURE:
            continue
        ways: list[tuple[str, ...]] = [(file,)]
        seen = {file}
        while ways:
            way = ways.pop()
            for _, name in includes_of(sources[way[-1]]):
                target = resolve(way[-1], name, sources)
                if target is None and IMPURE_HEADERS.fullmatch(name):
                    yield f"{' > '.join(way)} > <{name}>: {file.split('/')[0]} is pure"
                elif target is not None and target not in seen:
                    seen.add(target)
                    ways.append((*way, target))


def python_faults(sources: Sources) -> Iterator[str]:
    """Name each file outside bindings that includes Python's world."""
    for file, text in sources.items():
        if not file.startswith("bindings/"):
            yield from (f"{file}: {name}" for _, name in includes_of(text) if PYTHON_HEADERS.fullmatch(name))


def test_arrows_only_go_down() -> None:
    """A folder of csrc includes only itself and the layers below it, by names that start at csrc."""
    sources = read_sources()
    assert sources, "csrc holds no source"
    assert list(layer_faults(sources)) == []


def test_sub_folders_keep_their_order() -> None:
    """Inside a layer of ROOMS, includes only go down as well."""
    assert list(room_faults(read_sources())) == []


def test_includes_have_no_cycle() -> None:
    """No file includes itself through others."""
    assert list(cycle_faults(read_sources())) == []


def test_no_folder_is_overfull() -> None:
    """No folder of csrc has more than MAX_FILES source files."""
    assert list(size_faults(read_sources())) == []


def test_pure_folders_do_no_io() -> None:
    """No folder of PURE reaches a clock, thread or system header, even through others."""
    assert list(impurity_faults(read_sources())) == []


def test_core_knows_no_python() -> None:
    """Only bindings may include Python or pybind11."""
    assert list(python_faults(read_sources())) == []


def test_cmake_links_the_same_layers() -> None:
    """The order of linking equals the order of including, so what compiles also links."""
    text = (REPOSITORY / "cmake" / "Layers.cmake").read_text()
    declared = dict(re.findall(r"set\((THESEUS_\w*LAYERS)\s+([\w\s]+)\)", text))
    assert declared["THESEUS_LAYERS"].split() == list(reversed(LAYERS))[:-1]
    assert declared["THESEUS_SIDE_LAYERS"].split() == SIDE_LAYERS
    assert declared["THESEUS_TOP_LAYERS"].split() == TOP_LAYERS


def test_no_program_links_two_top_layers() -> None:
    """The two plugins define the same symbols, and whether a link that names both fails depends on the compiler."""
    program = googletest.program_of(googletest.UNIT / "profiler")
    manifest = program.parents[1] / "build.ninja"
    if not (program.exists() and manifest.exists()):
        pytest.skip("the C++ tests were not built with Ninja: run make tests-build")
    links = re.findall(r"^  LINK_LIBRARIES = (.*)$", manifest.read_text(), flags=re.MULTILINE)
    tops = [[layer for layer in TOP_LAYERS if f"libtheseus_{layer}.a" in link] for link in links]
    assert ["profiler"] in tops
    assert [layers for layers in tops if len(layers) > 1] == []


@pytest.mark.parametrize(
    ("check", "sources"),
    [
        (layer_faults, {"base/a.h": '#include "bootstrap/b.h"', "bootstrap/b.h": ""}),
        (layer_faults, {"base/a.h": "#include <bootstrap/b.h>", "bootstrap/b.h": ""}),
        (layer_faults, {"base/a.h": '#include "b.h"', "base/b.h": ""}),
        (layer_faults, {"attic/a.h": ""}),
        (layer_faults, {"profiler/a.h": '#include "net_plugin/b.h"', "net_plugin/b.h": ""}),
        (layer_faults, {"flowsim/a.h": '#include "schedule/b.h"', "schedule/b.h": ""}),
        (layer_faults, {"runtime/a.h": '#include "flowsim/b.h"', "flowsim/b.h": ""}),
        (layer_faults, {"bindings/resccl/a.cc": '#include "flowsim/b.h"', "flowsim/b.h": ""}),
        (layer_faults, {"bindings/flowsim/a.cc": '#include "runtime/b.h"', "runtime/b.h": ""}),
        (room_faults, {"ranks/calls/a.h": '#include "ranks/b.h"', "ranks/b.h": ""}),
        (room_faults, {"engines/cuda/a.h": '#include "engines/host/b.h"', "engines/host/b.h": ""}),
        (room_faults, {"transport/multirail/a.h": '#include "transport/tcp/b.h"', "transport/tcp/b.h": ""}),
        (room_faults, {"transport/rail/a.h": '#include "transport/tcp/b.h"', "transport/tcp/b.h": ""}),
        (room_faults, {"transport/tcp/a.h": '#include "transport/rail/b.h"', "transport/rail/b.h": ""}),
        (room_faults, {"bootstrap/attic/a.h": ""}),
        (cycle_faults, {"base/a.h": '#include "base/b.h"', "base/b.h": '#include "base/a.h"'}),
        (size_faults, {f"base/{number}.h": "" for number in range(MAX_FILES + 1)}),
        (impurity_faults, {"select/a.h": "#include <thread>"}),
        (impurity_faults, {"compiler/a.cc": '#include "base/clock.h"', "base/clock.h": "# include <chrono>"}),
        (impurity_faults, {"schedule/a.cc": "#include <sys/mman.h>"}),
        (python_faults, {"base/a.h": "#include <Python.h>"}),
        (python_faults, {"runtime/a.cc": '#include "pybind11/pybind11.h"'}),
    ],
)
def test_each_check_sees_a_breach(check: Callable[[Sources], Iterator[str]], sources: Sources) -> None:
    """The checks above can fail: each kind of breach is found."""
    assert len(list(check(sources))) == 1


def test_side_layers_stand_on_base_below_their_bindings() -> None:
    """What the layers allow a side layer is not reported: base below it, its own bindings above."""
    sources = {
        "base/a.h": "",
        "flowsim/b.h": '#include "base/a.h"',
        "bindings/flowsim/c.cc": '#include "flowsim/b.h"\n#include "base/a.h"',
    }
    assert list(layer_faults(sources)) == []
