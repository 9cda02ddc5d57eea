"""A record is read as it is, refused with the cause, or read with a note on what was left out."""

from __future__ import annotations

import gzip
import json
import os
import re
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from unit.report.records import BEGIN, opening, samples, whole, write

from theseus_py.record import VERSION, End, Header, Schedule, Schedules
from theseus_py.report.page import page_of
from theseus_py.report.reader import Reader, newest_record, read
from theseus_py.report.summary import Summary
from theseus_py.report.text import text_of


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return write(tmp_path / "job.jsonl", whole(host="büro"))


def test_a_record_that_grows_byte_by_byte_is_read_alike(file: Path) -> None:
    data, expected = file.read_bytes(), read(file)
    header = data.index(b"\n")
    file.write_bytes(data[:header])
    reader = Reader(file)
    with file.open("ab", buffering=0) as stream:
        for place in range(header, len(data)):
            assert reader.read().torn == (b"\n" not in data[place - 1 : place + 1])
            stream.write(data[place : place + 1])
    assert reader.read() == expected
    assert (expected.ended, expected.left_out, list(expected.hosts)) == (True, {}, ["a", "büro"])


def test_a_record_may_name_a_plan_that_only_earlier_releases_had(file: Path) -> None:
    rails = Schedules(BEGIN + 10, (Schedule("world", 4, "AllReduce", 1 << 20, 2 << 20, "nccl-rails", "nccl"),))
    record = read(write(file, [*opening(), *samples(0, 10), rails, *samples(10, 20)]))
    assert not record.left_out and "nccl-rails" in page_of(Summary(record))


def test_a_file_that_is_replaced_or_cut_is_read_from_its_start(file: Path) -> None:
    reader = Reader(file)
    reader.read()
    write(file.with_name("next"), [*opening(job="next"), *samples(0, 99)]).replace(file)
    assert (reader.read().job, len(reader.read().samples)) == ("next", 5 * 99)
    write(file, opening(job="cut"))
    assert (reader.read().job, len(reader.read().samples)) == ("cut", 0)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_windows_encodings_and_unknown_fields_change_nothing(file: Path, encoding: str) -> None:
    expected = read(file)
    file.write_bytes(file.read_text().replace("}\n", ',"new":[1]}\r\n\r\n').encode(encoding))
    assert read(file) == expected


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ('{"kind":"sample","time":NOW,"seco', "not a whole line"),
        ("\0" * 50, "not a whole line"),
        ("[" * 100_000, "not a whole line"),
        ('{"kind":"event","time":NOW,"what":"lost","text":"\udcff"}', "not UTF-8"),
        ('{"kind":"weather","time":NOW}', "does not know the kind 'weather'"),
        ('{"kind":"event","time":NOW,"what":"melted","text":""}', "melted"),
        ('{"kind":"event","time":NOW,"what":"slow","text":"","health":10}', "health"),
        ('{"kind":"sample","time":NOW,"seconds":"1"}', "seconds"),
        ('{"kind":"sample","time":NOW,"seconds":0}', "seconds"),
        ('{"kind":"sample","time":NOW,"seconds":1,"steps":-1}', "negative"),
        ('{"kind":"sample","time":NOW,"seconds":1,"steps":NaN}', "not a whole line"),
        ('{"kind":"sample","time":NOW,"seconds":1,"host_bytes":1e300}', "too large"),
        ('{"kind":"end","time":1790000000000}', "Unix seconds"),
        ('{"kind":"end","time":5}', "over a year"),
        (f'{{"kind":"sample","time":{BEGIN + 1},"seconds":1}}', "repeats"),
    ],
    ids=lambda each: ascii(each)[:30],
)
def test_a_bad_line_is_left_out_and_named(file: Path, line: str, reason: str) -> None:
    expected, lines = Summary(read(file)), file.read_text().splitlines()
    lines.insert(5, line.replace("NOW", str(BEGIN + 2.5)))
    file.write_text("\n".join(lines), errors="surrogateescape")
    found = Summary(read(file))
    (note,) = found.notes()
    assert note.startswith("Line 6 was left out")
    assert reason in note
    assert found.headline() == f"{expected.headline()} This leaves out 1 line of the record."
    assert text_of(found)[2:-1] == text_of(expected)[2:]


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        (b'{"kind":"header","version":2,"job":{}}\n', b"", "version 2, and this Theseus reads version 1"),
        (b"", b'{"kind":"header","time":1,"version":2,"job":"train","host":"a"}\n', "version 2"),
        (b"", b'{"kind":"header","time":1790000099,"version":1,"job":"x","host":"a"}\n', "another record, of job 'x'"),
        (b"step 1: loss 2.3\n", b"", "not the record of a job"),
        (b'{"kind":"end","time":1790000000}\n', b"", "not the record of a job"),
        (gzip.compress(b"{}", mtime=0), b"", "gzip"),
    ],
)
def test_other_files_are_refused_each_time(file: Path, before: bytes, after: bytes, message: str) -> None:
    file.write_bytes(before + file.read_bytes() + after)
    reader = Reader(file)
    for _ in range(2):
        with pytest.raises(ValueError, match=f"job.jsonl: .*{message}"):
            reader.read()


def test_restarts_and_further_runs_are_told(file: Path) -> None:
    again = [Header(BEGIN + at, VERSION, "train", "a") for at in (5, 20)]
    write(file, [*opening(), *samples(0, 4), again[0], *samples(6, 9), End(BEGIN + 9), again[1], *samples(20, 22)])
    summary = Summary(read(file))
    assert (summary.pace.steps.sum(), summary.record.ended) == (9, False)
    assert re.search("restarted 1 time.*2 runs", " ".join(summary.notes()))


def test_the_newest_record_is_found_by_its_header(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="has no record"):
        newest_record(tmp_path / "absent")
    for age, job in enumerate(["new", "old", "old"]):
        os.utime(write(tmp_path / f"{age}.jsonl", opening(job=job)), (0, BEGIN - age))
    (tmp_path / "other.jsonl").write_text("[]")
    assert [newest_record(tmp_path, job).stem for job in ("", "old")] == ["0", "1"]
    with pytest.raises(ValueError, match="no record of job 'ol'; the newest are of 'new', 'old'"):
        newest_record(tmp_path, "ol")


_NUMBER = re.compile(r"(?<=[:,\[])[\d.e]+(?=[,\]}])")
_ODD = st.sampled_from(
    [0, -1, 5e-324, 1e-9, 1e-6, 0.5, 1, 3e7, BEGIN, BEGIN + 10, BEGIN - 3e7, 9e18, 1e308, 10**30, None]
)


@settings(max_examples=30, suppress_health_check=list(HealthCheck))
@given(st.data())
def test_no_number_and_no_missing_line_breaks_the_page(tmp_path: Path, data: st.DataObject) -> None:
    file = write(tmp_path / "job.jsonl", whole())
    header, *lines = file.read_text().splitlines()
    kept = [line for line in lines if data.draw(st.booleans())]
    for line in data.draw(st.lists(st.sampled_from(lines), max_size=6)):
        kept.append(_NUMBER.sub(lambda found: data.draw(st.just(found[0]) | _ODD.map(json.dumps)), line))
    file.write_text("\n".join([header, *kept]))
    summary = Summary(read(file))
    assert not re.search(r"(?<![a-z])(nan|inf)(?![a-z])", page_of(summary) + str(text_of(summary)))
