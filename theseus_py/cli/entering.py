"""How `theseus run` gets its libraries into the processes of a job, on other hosts too."""

from __future__ import annotations

import platform
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from theseus_common.entry import ENTRY
from theseus_common.launching import listable, preloading

__all__ = ["entry_settings", "for_other_hosts"]

# Before it, any library in LD_AUDIT slows down every call between a program's libraries.
_FIRST_GLIBC_WITH_FREE_AUDITS = (2, 35)
_MPI_LAUNCHERS = ("mpirun", "mpiexec", "orterun", "prterun")
_MPI_LIST = "mca_base_env_list"


def entry_settings(environment: Mapping[str, str], ours: Path) -> dict[str, str]:
    """Returns the variables that bring the program's calls of NCCL to `ours`, the package's libnccl.so.2."""
    if tuple(map(int, platform.libc_ver()[1].split(".")[:2])) < _FIRST_GLIBC_WITH_FREE_AUDITS:
        return preloading(environment, ours, hides="libnccl.so")
    others = [each for each in environment.get("LD_AUDIT", "").split(":") if Path(each).name not in ("", ENTRY)]
    return {"LD_AUDIT": ":".join([*others, listable(ours.with_name(ENTRY), ":")])}


def _is_open_mpi(program: str) -> bool:
    if not Path(program).name.startswith(_MPI_LAUNCHERS):
        return False
    said = subprocess.run([program, "--version"], capture_output=True, text=True, errors="replace", check=False).stdout
    return any(name in said for name in ("Open MPI", "OpenRTE", "PRRTE"))


def for_other_hosts(
    command: Sequence[str], environment: Mapping[str, str], names: Iterable[str]
) -> tuple[list[str], dict[str, str]]:
    """Returns the command and variables with which Open MPI passes `names` on, as other launchers do unasked."""
    words, names = list(command), list(names)
    if not _is_open_mpi(words[0]):
        return words, {}
    # It refuses -x beside such a list.
    if _MPI_LIST in words[:-1]:
        words[words.index(_MPI_LIST) + 1] += ";" + ";".join(names)
        return words, {}
    if listed := environment.get(f"OMPI_MCA_{_MPI_LIST}"):
        return words, {f"OMPI_MCA_{_MPI_LIST}": ";".join([listed, *names])}
    options = [word for name in names for word in ("-x", name)]
    # A colon begins the options of a further program.
    return [each for at, word in enumerate(words) for each in (word, *(options if at == 0 or word == ":" else ()))], {}
