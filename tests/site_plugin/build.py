"""Builds the plugin of sockets.c."""

import subprocess
from pathlib import Path


def build_sockets(library: Path, version: int, *flags: str) -> str:
    source = Path(__file__).with_name("sockets.c")
    subprocess.run(["cc", "-shared", "-fPIC", f"-DVERSION={version}", source, "-o", library, *flags], check=True)
    return str(library)
