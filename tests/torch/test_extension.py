"""The compiled adapter is built once, whoever asks, and a machine that cannot build it is told so."""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import theseus_py
from theseus_py.torch.extension import Extension, Unavailable

PACKAGE = Path(theseus_py.__file__).parent


@pytest.fixture
def extension(tmp_path, monkeypatch):
    """Sources without a compiled module, and a compiler that counts its runs and fails while `broken` exists."""
    installed = Extension.installed(PACKAGE)
    sources = shutil.copytree(installed.sources, tmp_path / "sources", ignore=shutil.ignore_patterns("*.so"))
    compiler = tmp_path / "c++"
    compiler.write_text(
        f"#!/bin/sh\necho run >> {tmp_path}/runs\n[ -e {tmp_path}/broken ] && echo 'error: no' && exit 1\n"
        'while [ "$1" != -o ]; do shift; done\necho module > "$2"\n'
    )
    compiler.chmod(0o755)
    monkeypatch.setenv("CXX", str(compiler))
    monkeypatch.setattr(Extension, "recorder_definitions", lambda _: [])
    return Extension(sources, installed.torch)


def runs(tmp_path):
    return len((tmp_path / "runs").read_text().splitlines())


def test_many_ranks_compile_once(extension, tmp_path):
    said = []
    with ThreadPoolExecutor(8) as pool:
        files = set(pool.map(lambda _: extension.find_or_build(tmp_path / "cache", said.append), range(8)))
    assert [file.read_text() for file in files] == ["module\n"]
    assert runs(tmp_path) == len(said) == 1


def test_other_sources_get_another_file(extension):
    before = extension.file_name
    with (extension.sources / "process_group" / "group.h").open("a") as header:
        header.write("\n")
    assert extension.file_name != before


def test_a_refusal_is_remembered_until_a_retry(extension, tmp_path):
    (tmp_path / "broken").touch()
    for _ in range(2):
        with pytest.raises(Unavailable, match=r"see .*\.log; `python -m theseus_py.torch` tries again"):
            extension.find_or_build(tmp_path / "cache", print)
    assert runs(tmp_path) == 1
    (tmp_path / "broken").unlink()
    assert extension.find_or_build(tmp_path / "cache", print, retry=True).exists()


def test_nothing_is_loaded_from_where_others_can_write(extension, tmp_path):
    extension.find_or_build(tmp_path / "cache", print)
    (tmp_path / "cache").chmod(0o777)
    with pytest.raises(Unavailable, match="other users can write"):
        extension.find_or_build(tmp_path / "cache", print)


def test_without_a_compiler_programs_run_and_are_told_once(tmp_path):
    shutil.copytree(PACKAGE, tmp_path / "theseus_py", ignore=shutil.ignore_patterns("theseus_c10d-*", "__pycache__"))
    program = """
import torch, torch.distributed as dist
dist.init_process_group("theseus", store=dist.HashStore(), rank=0, world_size=1)
tensor = torch.ones(2)
dist.all_reduce(tensor, group=dist.new_group())
print(type(dist.group.WORLD).__name__, tensor.tolist())
"""
    environment = {**os.environ, "CXX": "no-such-compiler", "XDG_CACHE_HOME": str(tmp_path / "cache")}
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, capture_output=True, text=True, check=True
    )
    assert done.stdout == "ProcessGroupTheseus [1.0, 1.0]\n"
    assert done.stderr.count("there is no C++ compiler (no-such-compiler); install g++") == 1
