"""Reads a fabric from any of its sources. The content decides the format, not the file's name."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from resccl.fabric.cluster_file import read_cluster_file
from resccl.fabric.gpus import Gpu
from resccl.fabric.host import Host
from resccl.fabric.model import Fabric
from resccl.fabric.nccl_xml import RACK_NOTE, read_hints, read_nccl_xml
from resccl.fabric.smi import is_smi, read_smi
from resccl.fabric.sysfs import read_sysfs
from resccl.formats.common import FormatError, shortened
from theseus_common.files import decode_text, naming, read_limited, start_of

MAX_BYTES = 4 << 20
_TOML = re.compile(r"""^[ \t]*(?:\[\[?[ \t]*(?:hosts|network)|["']?(?:version|hosts)["']?[ \t]*=)""", re.MULTILINE)
_SYSTEM = re.compile(r"<system[\s>/]")


def load(path: Path | str) -> Fabric:
    """Return the fabric of a cluster file, NCCL's topology XML, pasted `nvidia-smi topo -m`, or a sysfs folder.

    Raises OSError, and FormatError (a ValueError) with the line at fault.
    """
    file = Path(path)
    found = _read(file, None)
    if isinstance(found, Host):
        return Fabric.of([found], stated="host")
    if isinstance(found, bytes):
        return read_nccl_xml(found, str(file))
    return read_cluster_file(found, str(file), lambda name, gpu: _read_host(file.parent / name, gpu))


def load_hints(file: Path) -> Host | None:
    """Return what NCCL's XML says of a detected machine; None for any other source."""
    found = _read(file, None)
    return read_hints(found, str(file)) if isinstance(found, bytes) else None


def _read_host(file: Path, gpu: Gpu | None) -> Host:
    found = _read(file, gpu)
    if isinstance(found, str):
        raise ValueError(f"{file} is a cluster file; `file` names NCCL's XML or the output of nvidia-smi topo -m")
    if isinstance(found, Host):
        return found
    first, *others = read_nccl_xml(found, str(file)).hosts
    if any(other != first for other in others):
        raise ValueError(f"{file} has several hosts that differ, and `file` describes one")
    note = f"one host of {file.name} is used; `count` and `nvlink_domain` make a rack of it"
    return replace(first, notes=tuple(note if each == RACK_NOTE else each for each in first.notes))


def _without_surroundings(text: str) -> str:
    """Return pasted XML without the prompts and fences around it. Lines keep their numbers."""
    start = _SYSTEM.search(text)
    if start is not None and not text.lstrip().startswith("<"):
        text = "\n" * text.count("\n", 0, start.start()) + text[start.start() :]
    body, end, rest = text.rpartition("</system>")
    return body + end if end and "<" not in rest and ">" not in rest else text


def _read(file: Path, gpu: Gpu | None) -> Host | bytes | str:
    """Return a host, or NCCL's XML as bytes, or the text of a cluster file."""
    if file.is_dir():
        return read_sysfs(file)
    with naming(file, FormatError):
        data = read_limited(file, MAX_BYTES)
        is_xml = start_of(data).startswith("<")
        try:
            text = re.sub(r"\r\n?", "\n", decode_text(data))
        except ValueError:
            if is_xml:  # it may declare a code page
                return data
            raise
    if not is_xml and _TOML.search(text):
        return text
    if is_xml or _SYSTEM.search(text):
        return _without_surroundings(text).encode()
    if is_smi(text):
        return read_smi(text, str(file), gpu)
    if not text.strip():
        raise FormatError(f"{file}: it is empty")
    number, line = next((number, line) for number, line in enumerate(text.split("\n"), 1) if line.strip())
    raise FormatError(
        f"{file}, line {number}: '{shortened(line.strip(), 40)}' begins neither NCCL's topology XML, nor a cluster "
        "file (version = 2), and no header of nvidia-smi topo -m (GPU0 GPU1 ...) follows"
    )
