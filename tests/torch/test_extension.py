"""The compiled adapter is built once, whoever asks, and a machine that cannot build it is told so."""

import fcntl
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import theseus_py
from theseus_py.torch import extension as extension_module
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
    return Extension(sources, installed.torch)


def runs(tmp_path):
    return len((tmp_path / "runs").read_text().splitlines())


def test_many_ranks_compile_once(extension, tmp_path):
    said = []
    with ThreadPoolExecutor(8) as pool:
        files = set(pool.map(lambda _: extension.find_or_build([tmp_path / "cache"], said.append), range(8)))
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
            extension.find_or_build([tmp_path / "cache"], print)
    assert runs(tmp_path) == 1
    (tmp_path / "broken").unlink()
    assert extension.find_or_build([tmp_path / "cache"], print, retry=True).exists()


def test_a_compiler_that_hangs_is_not_remembered(extension, tmp_path, monkeypatch):
    compiler = tmp_path / "c++"
    working = compiler.read_text()
    compiler.write_text(
        '#!/bin/sh\ncase "$*" in *WITHOUT_RECORDER*) exec sleep 600;; esac\necho flight_recorder.h >&2\nexit 1\n'
    )
    with monkeypatch.context() as patch, pytest.raises(Unavailable, match=r"the compiler .* was not done"):
        patch.setattr(extension_module, "_COMPILE_SECONDS", 0.2)
        extension.find_or_build([tmp_path / "cache"], print)
    compiler.write_text(working)
    assert extension.find_or_build([tmp_path / "cache"], print).exists()


def test_a_lock_that_is_never_released_is_named(extension, tmp_path, monkeypatch):
    monkeypatch.setattr(extension_module, "_COMPILE_SECONDS", 0.01)
    with (tmp_path / f"{extension.file_name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(Unavailable, match=r"another process still holds .*\.lock"):
            extension.find_or_build([tmp_path], print)


def test_a_checkout_compiles_into_the_cache_before_it_is_installed(extension, tmp_path):
    shutil.copytree(extension.sources, tmp_path / "package" / "lib" / "c10d")
    (tmp_path / "setup.py").touch()
    (tmp_path / "c++").rename(tmp_path / "g++")
    command = [sys.executable, "-I", "-S", extension_module.__file__, tmp_path / "package", extension.torch]
    subprocess.run(command, env={"PATH": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}, check=True)
    assert (tmp_path / "theseus" / "torch" / extension.file_name).exists()


def test_nothing_is_loaded_from_where_others_can_write(extension, tmp_path):
    extension.find_or_build([tmp_path / "cache"], print)
    (tmp_path / "cache").chmod(0o777)
    with pytest.raises(Unavailable, match="other users can write"):
        extension.find_or_build([tmp_path / "cache"], print)


@pytest.mark.parametrize("fault", ["not writable", "noexec"])
def test_the_next_cache_is_used_and_the_line_says_why(extension, tmp_path, monkeypatch, fault):
    caches, said = [tmp_path / "home" / "cache", tmp_path / "temporary"], []
    if fault == "noexec":
        extension.find_or_build(caches, print)
        monkeypatch.setattr(extension_module, "_is_noexec", lambda path: tmp_path / "home" in path.parents)
    else:
        (tmp_path / "home").touch()  # root may write to any folder
        with pytest.raises(Unavailable, match="cannot be written"):
            extension.find_or_build(caches, print)
    for retry in (fault == "not writable", False):
        assert extension.find_or_build(caches, said.append, retry=retry).parent == caches[1]
    assert runs(tmp_path) == len(said) == 1
    assert f"because {caches[0]} {'is mounted noexec' if fault == 'noexec' else 'cannot be written'}" in said[0]
    with pytest.raises(Unavailable, match="set XDG_CACHE_HOME to a folder of your own"):
        extension.find_or_build(caches[:1], print)


def test_a_job_of_a_user_without_a_home_does_not_compile_into_the_temporary_folder(extension, tmp_path, monkeypatch):
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setattr("os.path.expanduser", lambda path: path)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(Unavailable, match="no home folder; set XDG_CACHE_HOME"):
        extension.find_or_build(extension_module.cache_folders(), print)
    assert extension.find_or_build(extension_module.cache_folders(), print, retry=True).exists()


def test_other_users_can_load_what_root_compiles_for_an_image(extension):
    mask = os.umask(0o077)
    try:
        assert extension.build_into_package().stat().st_mode & 0o777 == 0o755
    finally:
        os.umask(mask)


def torch_like(extension, folder, version, commit="a" * 40):
    (folder / "lib").mkdir(parents=True)
    (folder / "version.py").write_text(f"__version__ = '{version}'\ngit_version = '{commit}'\n")
    for library in ("libc10.so", "libtorch_cpu.so"):
        (folder / "lib" / library).write_text(folder.name)
    return Extension(extension.sources, folder)


def test_the_builds_of_a_release_share_an_adapter_and_no_others_do(extension, tmp_path):
    def name(folder, *arguments):
        return torch_like(extension, tmp_path / folder, *arguments).file_name

    assert name("cpu", "2.16.0+cpu") == name("cuda", "2.16.0+cu132")
    others = [name("patch", "2.16.1"), name("fork", "2.16.0", "b" * 40), name("release", "2.16.0")]
    others += [name(folder, "2.16.0a0+git1234") for folder in ("own build", "another")]
    others += [name(folder, "2.16.0", "Unknown") for folder in ("one distributor", "other distributor")]
    assert len(set(others)) == len(others)


def test_the_package_keeps_an_adapter_for_each_release_until_the_sources_change(extension, tmp_path):
    releases = [torch_like(extension, tmp_path / each, each) for each in ("2.15.0", "2.16.0")]
    assert {each.build_into_package() for each in releases} == set(extension.sources.glob("*.so"))
    (extension.sources / "new.h").write_text("\n")
    assert [releases[0].build_into_package()] == list(extension.sources.glob("*.so"))


@pytest.mark.slow
def test_without_a_compiler_programs_run_and_are_told_once(tmp_path):
    shutil.copytree(PACKAGE, tmp_path / "theseus_py", ignore=shutil.ignore_patterns("theseus_c10d-*", "__pycache__"))
    program = """
import torch, torch.distributed as dist
dist.init_process_group("theseus", store=dist.HashStore(), rank=0, world_size=1)
tensor = torch.ones(2)
dist.all_reduce(tensor, group=dist.new_group())
print(type(dist.group.WORLD).__name__, tensor.tolist())
"""
    environment = {**os.environ, "CXX": "no-such-compiler", "XDG_CACHE_HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, capture_output=True, text=True, check=True
    )
    assert done.stdout == "ProcessGroupTheseus [1.0, 1.0]\n"
    assert done.stderr.count("there is no C++ compiler (no-such-compiler); install g++") == 1
