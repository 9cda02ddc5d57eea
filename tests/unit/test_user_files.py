"""Files are read as people save them, or refused with the true cause; absurd sizes are refused before any work."""

from __future__ import annotations

import gzip
import json
from collections.abc import Callable
from pathlib import Path

import pytest

import hermod.cli
import leveller.cli
import resccl
import resccl.cli
from hermod.graph.builtin import CONFIGS
from hermod.graph.config import read_model
from leveller.agent.config import read_config
from leveller.cli.simulate import _read as read_scenario
from leveller.probe.topology import TopologyFile
from resccl.fabric import load as load_fabric
from resccl.formats import load
from theseus_common.console import styled
from theseus_common.files import read_limited

DATA = Path(__file__).parent / "resccl" / "data"
XML, MSCCLPP, TECCL = (
    (DATA / name).read_text() for name in ("allgather_ring.xml", "allreduce_packets.json", "alltoall_flows.json")
)
SCENARIO = '[links]\na = 1.0\n[[job]]\nname = "ü"\n[[job.phases]]\ncompute = 1.0\n'


def schedule(file: Path) -> str:
    return repr(load(file))


READERS: dict[str, tuple[Callable[[Path], object], str]] = {
    "jobs.toml": (read_config, '[[job]]\nname = "ü" # [[[[[[[[[[[[[[[[[[\nlog = "' + "a." * 20 + '"\n'),
    "paths.toml": (
        lambda file: vars(TopologyFile(file)),
        '[[path]]\nfrom = "10.0.1.0/24"\nto = "::/0"\nlinks = ["a"]\n',
    ),
    "scenario.toml": (read_scenario, SCENARIO),
    "config.json": (read_model, json.dumps({**CONFIGS["mixtral-8x7b"], "template": '\\"' + "{" * 40}, indent=1)),
    "plan.json": (
        resccl.Plan.load,
        resccl.compile(resccl.compiler.built_in("ring", "AllGather", "1x2"), "1x2").to_json(),
    ),
    "msccl.xml": (schedule, XML),
    "mscclpp.json": (schedule, MSCCLPP),
    "teccl.json": (schedule, TECCL),
    "topology.xml": (load_fabric, (DATA.with_name("topologies") / "dump.xml").read_text()),
}
every_reader = pytest.mark.parametrize("name", READERS)


@every_reader
@pytest.mark.parametrize(
    "encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"]
)
def test_windows_encodings_and_line_ends_change_nothing(name: str, encoding: str, tmp_path: Path) -> None:
    (read, text), file = READERS[name], tmp_path / name
    file.write_text(text, encoding="utf-8")
    expected = read(file)
    file.write_text(text, encoding=encoding, newline="\r\n")
    assert read(file) == expected


@every_reader
def test_a_refusal_names_the_file_and_the_cause(name: str, tmp_path: Path) -> None:
    (read, text), file = READERS[name], tmp_path / name
    deep = {".toml": "x = " + "[" * 9999, ".xml": "<a>" * 9999, ".json": '{"a":' * 500_000}[file.suffix]
    cases = {"line 2 is not valid UTF-8": text[:1].encode() + b"\n\xe9", "deeper than": deep.encode()}
    if name != "plan.json":
        cases["gzip"] = gzip.compress(text.encode())
    for cause, data in cases.items():
        file.write_bytes(data)
        with pytest.raises(ValueError, match=f"{name}.*{cause}"):
            read(file)
    with file.open("wb") as sparse:
        sparse.truncate(5 << 30)
    with pytest.raises((ValueError, resccl.LimitError), match=r"larger than the limit|has more than"):
        read(file)


def test_an_endless_device_and_an_endless_key_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="limit of 1 MiB"):
        read_limited(Path("/dev/zero"), 1 << 20)
    (tmp_path / "jobs.toml").write_text("a." * 400_000 + "a = 1")
    with pytest.raises(ValueError, match="nests deeper"):
        read_config(tmp_path / "jobs.toml")


@pytest.mark.parametrize("name", [name for name in READERS if name.endswith("json")])
@pytest.mark.parametrize("depth", [900, 9000])
def test_a_deep_value_in_any_field_is_no_crash(name: str, depth: int, tmp_path: Path) -> None:
    """The parser takes such values, which are too deep for any code that walks them in Python."""
    (read, text), file = READERS[name], tmp_path / name
    refused = 0
    for key in json.loads(text):
        file.write_text(json.dumps({**json.loads(text), key: "DEEP"}).replace('"DEEP"', "[" * depth + "]" * depth))
        try:
            read(file)
        except ValueError as error:
            assert name in str(error) and len(str(error)) < 1000
            refused += 1
    assert refused


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (MSCCLPP.replace("input_chunks", "inputChunks"), "older format"),
        (MSCCLPP.replace('"inplace"', '"InPlace"'), "'InPlace' must be written 'inplace'"),
        (MSCCLPP[:30], "not valid JSON"),
        (XML.replace(" coll=", " x="), "names no collective"),
        ('{"msccl_type": "algorithm"}', "msccl ncclize"),
        (
            '{"7-Flows": ["Chunk 0 from 0 traveled over 0->1 with volume 1e-999999999 in epoch 0"]}',
            "no simple fraction",
        ),
        ('{"7-Flows": ["Chunk 0 from 0 traveled over 0->1 with volume 1e999999999 in epoch 0"]}', "not a number"),
        ('{"gpus": [], ' + "".join(f'"{n}": 1, ' for n in range(200_000)) + '"199999": 2}', "'199999' is there twice"),
    ],
    ids=range(8),
)
def test_schedules_are_refused_for_their_true_cause(text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        resccl.formats.load_bytes(text.encode(), "file")


def test_letter_case_loses_no_value() -> None:
    def loaded(text: str) -> str:
        return repr(resccl.formats.load_bytes(text.encode(), "file"))

    assert loaded(TECCL.lower()) == loaded(TECCL)
    assert loaded(XML.replace("maxBytes", "MAXBYTES").replace("cnt=", "Cnt=")) == loaded(XML)


def run(main: Callable[[list[str]], None], *words: object) -> object:
    with pytest.raises(SystemExit) as ended:
        main([str(word) for word in words])
    return ended.value.code


def test_import_overwrites_neither_a_plan_nor_a_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for folder, text in (("a", XML), ("b", TECCL)):
        Path(folder).mkdir()
        Path(folder, "ring.xml").write_text(text)
    assert run(resccl.cli.main, "import", "a", "b", "a/ring.xml", "-o", "plans") == 0
    plans = {file.name: resccl.Plan.load(file).collective for file in Path("plans").iterdir()}
    assert plans == {"a-ring.xml.plan": "AllGather", "b-ring.xml.plan": "AllToAll"}
    Path("a-ring.xml.xml").write_text(XML)
    assert run(resccl.cli.main, "import", "a", "b", "a-ring.xml.xml", "-o", "others") == 2
    assert not Path("others").exists()


@pytest.mark.parametrize(
    ("main", "words", "cause"),
    [
        (resccl.cli.main, "compile ring -c AllReduce -t 2048x8x8", "transfers, and the limit is"),
        (resccl.cli.main, "compile resccl.examples.hm:all_reduce -t 2048x8", "transfers, and the limit is"),
        (hermod.cli.main, "graph mixtral-8x7b --micro-batches 1000000", "activities, more than"),
        (hermod.cli.main, "simulate mixtral-8x7b --dp 999999999", "ranks: at most"),
        (hermod.cli.main, f"graph mixtral-8x7b --sequence {10**400}", "at most"),
        (leveller.cli.main, "simulate --example two --duration 1e18", "shorter --duration"),
        (leveller.cli.main, "simulate --example two --period 1e-12", "--period"),
    ],
    ids=range(7),
)
def test_absurd_arguments_are_refused(
    main: Callable[[list[str]], None], words: str, cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(main, *words.split()) in (1, 2)
    assert cause in capsys.readouterr().err


def test_names_stay_text_in_tables_lines_and_errors(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    name, shown = "[/x][red]:cat:\\u001b\\\\", "[/x][red]:cat:\\x1b\\"
    (tmp_path / "s.toml").write_text(SCENARIO.replace("ü", name))
    assert run(leveller.cli.main, "simulate", tmp_path / "s.toml") == 0
    assert shown in capsys.readouterr().out
    for main, words in ((resccl.cli.main, "verify"), (hermod.cli.main, "graph")):
        assert run(main, words, json.loads(f'"{name}"')) == 2
        assert shown in capsys.readouterr().err


def test_names_stay_text_in_pictures(tmp_path: Path) -> None:
    """Matplotlib would take what stands between dollar signs for a formula."""
    pytest.importorskip("matplotlib", reason="matplotlib is missing: pip install matplotlib")
    (tmp_path / "s.toml").write_text(SCENARIO.replace("ü", "$^$"))
    assert run(leveller.cli.main, "simulate", tmp_path / "s.toml", "--png", tmp_path / "s.png") == 0


def test_the_console_keeps_the_spaces_and_joiners_of_other_scripts():
    name = "a\u00a0b\u3000c\u200dd"
    assert styled(name + "\x1b").plain == name + "\\x1b"
