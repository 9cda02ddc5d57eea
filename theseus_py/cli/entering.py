"""How `theseus run` gets its libraries into the processes of a job, on other hosts too."""

from __future__ import annotations

import platform
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from theseus_common.entry import ENTRY
from theseus_py.cli.console import Failure
from theseus_py.drop_in import has_driver

__all__ = ["entry_settings", "for_other_hosts", "preloading"]

# Before it, any library in LD_AUDIT slows down every call between a program's libraries.
_FIRST_GLIBC_WITH_FREE_AUDITS = (2, 35)
_MPI_LAUNCHERS = ("mpirun", "mpiexec", "orterun", "prterun")
_MPI_LIST = "mca_base_env_list"


def _listed(library: Path, separators: str) -> str:
    for separator in filter(str(library).__contains__, separators):
        name = "a space" if separator == " " else "a colon"
        raise Failure(f"the loader cannot take {library}, whose path has {name}: install Theseus in another folder")
    return str(library)


def preloading(environment: Mapping[str, str], library: Path) -> dict[str, str]:
    """Puts `library` behind the user's preloads, such as tracers and sanitizers, but before an NCCL among them."""
    others = [each for each in environment.get("LD_PRELOAD", "").replace(":", " ").split() if each != str(library)]
    at = next((at for at, each in enumerate(others) if Path(each).name.startswith("libnccl.so")), len(others))
    return {"LD_PRELOAD": ":".join([*others[:at], _listed(library, " :"), *others[at:]])}


def entry_settings(environment: Mapping[str, str], ours: Path) -> dict[str, str]:
    """Returns the variables that bring the program's calls of NCCL to `ours`, the package's libnccl.so.2."""
    if tuple(map(int, platform.libc_ver()[1].split(".")[:2])) < _FIRST_GLIBC_WITH_FREE_AUDITS:
        return preloading(environment, ours)
    others = [each for each in environment.get("LD_AUDIT", "").split(":") if Path(each).name not in ("", ENTRY)]
    changes = {"LD_AUDIT": ":".join([*others, _listed(ours.with_name(ENTRY), ":")])}
    return changes if has_driver() else changes | {"_THESEUS_HAS_NO_GPU": "1"}


def _is_open_mpi(program: str) -> bool:
    if not Path(program).name.startswith(_MPI_LAUNCHERS):
        return False
    said = subprocess.run([program, "--version"], capture_output=True, text=True, errors="replace", check=False).stdout
    return any(name in said for name in ("Open MPI", "OpenRTE", "PRRTE"))


def for_other_hosts(
    command: Sequence[str], environment: Mapping[str, str], names: Iterable[str]
) -> tuple[list[str], dict[str, str]]:
    """Returns the command and further variables with which Open MPI passes `names` on, as other launchers do unasked."""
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
