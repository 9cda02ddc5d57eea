"""Reads a fabric from any of its sources. The content decides the format, not the file's name."""

from __future__ import annotations

import re
from pathlib import Path

from resccl.fabric.cluster_file import read_cluster_file
from resccl.fabric.host import Host
from resccl.fabric.model import Fabric
from resccl.fabric.nccl_xml import read_nccl_xml
from resccl.fabric.smi import is_smi, read_smi
from resccl.fabric.sysfs import read_sysfs
from resccl.formats.common import FormatError, shortened
from theseus_common.files import decode_text, naming, read_limited, unicode_encoding

MAX_BYTES = 4 << 20
_TOML = re.compile(r"""^[ \t]*(?:\[\[?[ \t]*(?:hosts|network)|["']?(?:version|hosts)["']?[ \t]*=)""", re.MULTILINE)


def load(path: Path | str) -> Fabric:
    """Return the fabric of a cluster file, NCCL's topology XML, pasted `nvidia-smi topo -m`, or a sysfs folder.

    All but the first describe one host. Raises OSError, and FormatError (a ValueError) with the line at fault.
    """
    file = Path(path)
    found = _read(file)
    if isinstance(found, Host):
        return Fabric.of([found], stated="host")
    return read_cluster_file(found, str(file), lambda name: _read_host(file.parent / name))


def _read_host(file: Path) -> Host:
    found = _read(file)
    if not isinstance(found, Host):
        raise ValueError(f"{file} is a cluster file; `file` names NCCL's XML or the output of nvidia-smi topo -m")
    return found


def _read(file: Path) -> Host | str:
    """Return a host, or the text of a cluster file."""
    if file.is_dir():
        return read_sysfs(file)
    with naming(file, FormatError):
        data = read_limited(file, MAX_BYTES)
        is_xml = data[:4096].decode(unicode_encoding(data), errors="ignore").lstrip("\ufeff \t\r\n").startswith("<")
        text = "" if is_xml else re.sub(r"\r\n?", "\n", decode_text(data))
    if is_xml:
        return read_nccl_xml(data, str(file))
    if _TOML.search(text):
        return text
    if is_smi(text):
        return read_smi(text, str(file))
    if not text.strip():
        raise FormatError(f"{file}: it is empty")
    number, line = next((number, line) for number, line in enumerate(text.split("\n"), 1) if line.strip())
    raise FormatError(
        f"{file}, line {number}: '{shortened(line.strip(), 40)}' begins neither NCCL's topology XML, nor a cluster "
        "file (version = 1), and no header of nvidia-smi topo -m (GPU0 GPU1 ...) follows"
    )
