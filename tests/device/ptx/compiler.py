"""A compiler for emulated GPUs (THESEUS_EMU_COMPILER) that goes through NVRTC: text to PTX, PTX to C++, that to g++."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from device.nvrtc import Nvrtc
from device.ptx.translate import translate

HERE = Path(__file__).resolve().parent


def install(folder: Path, nvrtc: str, sm: int, spoil: tuple[str, str] = ("", "")) -> dict[str, str]:
    """Write the program into `folder`; return the settings under which emulated GPUs run the PTX of sm_`sm`.

    `spoil`: a piece of the PTX, and what it is replaced by.
    """
    program = folder / "ptx-compiler"
    lines = [f"#!{sys.executable} -S", "import sys", f"sys.path.insert(0, {str(HERE.parents[1])!r})"]
    program.write_text("\n".join([*lines, f"from {__name__} import main", f"main({nvrtc!r}, {sm}, {spoil!r})\n"]))
    program.chmod(0o755)
    return {
        "THESEUS_DEVICE": "cuda-emu",
        "THESEUS_EMU_COMPILER": str(program),
        "THESEUS_KERNEL_CACHE": str(folder / "kernels"),
    }


def main(nvrtc: str, sm: int, spoil: tuple[str, str]) -> None:
    """Take the emulator's command line for g++, in the folder where it has put the text and its headers."""
    if "--version" not in sys.argv:
        source = Path(sys.argv[sys.argv.index("-o") - 1])
        headers = {str(header): header.read_text() for header in Path("device").glob("*")}
        source.write_text(translate(Nvrtc(nvrtc).compile(source.read_text(), headers, sm).ptx.replace(*spoil)))
    # Not optimised: NVRTC has done that, and PTX reads memory as whatever type it likes.
    os.execvp("g++", ["g++", *sys.argv[1:], "-O0", "-g0", "-w", f"-I{HERE}"])
