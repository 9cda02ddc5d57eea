"""Loads a schedule file of any format, or a folder of them. This is the only module here that reads files."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path

from resccl.errors import ResCCLError
from resccl.formats.common import MAX_FILE_BYTES, FormatError, Imported
from resccl.formats.json_tree import read_json
from resccl.formats.msccl_plan import import_msccl_xml
from resccl.formats.mscclpp_plan import import_mscclpp_json
from resccl.formats.teccl_json import import_teccl_json
from resccl.plan import Plan
from theseus_common.files import decode_text, naming, read_limited, start_of

MAX_FILES = 10_000
_SUFFIXES = (".xml", ".json", ".plan")
_UNKNOWN = "it is neither MSCCL XML, nor MSCCL++ or TE-CCL JSON, nor a plan"
_PLAN_KEY = re.compile(r'"rank_plans"\s*:')
_GPUS_KEY = re.compile(r'"(?i:gpus)"\s*:\s*\[')
_FLOWS_KEY = re.compile(r'[-" _](?i:flows)"\s*:')


@dataclass
class Folder:
    """What a folder holds: schedules by file name, and why the other files were skipped."""

    loaded: dict[str, Imported] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)


def load(path: Path | str) -> Imported:
    """The schedule in the file `path`: MSCCL XML, MSCCL++ JSON, TE-CCL JSON, or a plan of ours, told by its content.

    Raises FormatError naming file, place and reason; OSError where the file cannot be read.
    """
    file = Path(path)
    if not file.is_file():
        raise FormatError(f"{file}: there is no such file" if not file.exists() else f"{file}: it is no file")
    with naming(file, FormatError):
        data = read_limited(file, MAX_FILE_BYTES)
    return load_bytes(data, file.name)


def load_bytes(data: bytes, name: str) -> Imported:
    """The schedule in `data`, as load() tells it; `name` stands for the file in messages."""
    if data.startswith(b"THSPLAN\0"):
        with naming(name, FormatError):
            return _own(Plan.from_bytes(data))
    # XML may declare another encoding, which its reader obeys.
    if start_of(data).startswith("<"):
        return import_msccl_xml(data, name)
    with naming(name, FormatError):
        text = decode_text(data)
        if _PLAN_KEY.search(text):
            return _own(Plan.from_json(text))
        if not text.lstrip().startswith("{"):
            raise ValueError(_UNKNOWN if text.strip() else "it is empty")
    if _GPUS_KEY.search(text):
        return import_mscclpp_json(data, name)
    if _FLOWS_KEY.search(text):
        return import_teccl_json(data, name)
    document = read_json(data, name)  # a file that was cut off before the key is refused for that
    if "msccl_type" in document or "sccl_type" in document:
        raise FormatError(f"{name}: it is an algorithm of msccl-tools: convert it to XML with 'msccl ncclize'")
    raise FormatError(f"{name}: {_UNKNOWN}: it has none of the keys 'gpus', '7-Flows' and 'rank_plans'")


def _own(plan: Plan) -> Imported:
    fields = plan.to_dict()
    meta = {"format": "plan", "name": fields["name"], "collective": fields["collective"]}
    return Imported("plan", plan=fields, meta=meta)


def load_folder(path: Path | str) -> Folder:
    """All schedules in a folder, not in folders below it. Never fails: what cannot be loaded is in `skipped`."""
    found = Folder()
    folder = Path(path)
    try:
        files = sorted(folder.iterdir(), key=lambda file: file.name)
    except OSError as error:
        found.skipped[str(folder)] = f"it cannot be listed: {error.strerror}"
        return found
    for file in files[:MAX_FILES]:
        if file.suffix.lower() not in _SUFFIXES or file.name.startswith("."):
            found.skipped[file.name] = f"its name does not end in {', '.join(_SUFFIXES)}, or begins with a dot"
            continue
        try:
            found.loaded[file.name] = load(file)
        except ResCCLError as error:
            found.skipped[file.name] = str(error)
        except OSError as error:
            found.skipped[file.name] = f"it cannot be read: {error.strerror}"
    for file in files[MAX_FILES:]:
        found.skipped[file.name] = f"it comes after the first {MAX_FILES} files"
    return found
