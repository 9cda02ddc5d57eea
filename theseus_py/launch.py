"""Which rank this process is, and how the ranks of one launch agree on a unique id.

`discover` is a pure function of the environment. The order is: explicit arguments, torchrun (RANK, WORLD_SIZE), Open
MPI (OMPI_COMM_WORLD_*), PMI (MPICH, Intel MPI), SLURM. The PMI variables that srun itself sets count as SLURM's.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from theseus_py import _slurm
from theseus_py.errors import InvalidArgument, InvalidUsage

__all__ = ["Place", "discover", "exchange_unique_id", "launched"]

_MAX_RANKS = 65536  # csrc/bootstrap/rendezvous/rendezvous_wire.h
_BATCH_JOB_IDS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID")


@dataclass(frozen=True)
class Place:
    """A process's rank in its launch. `address` and `port` locate rank 0, if they are known."""

    rank: int
    ranks: int
    local_rank: int
    local_ranks: int | None
    source: str
    job: str
    address: str | None = None
    port: int | None = None
    secret: bytes = field(default=b"", repr=False)  # THESEUS_JOIN_SECRET of the environment


@dataclass(frozen=True)
class _Launcher:
    source: str
    rank: str
    ranks: str
    local_rank: str
    local_ranks: str
    jobs: tuple[str, ...]


_LAUNCHERS = (
    _Launcher("torchrun", "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", ("TORCHELASTIC_RUN_ID",)),
    _Launcher(
        "Open MPI",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_SIZE",
        "OMPI_COMM_WORLD_LOCAL_RANK",
        "OMPI_COMM_WORLD_LOCAL_SIZE",
        ("PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid"),
    ),
    _Launcher("PMI", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS", ("PMI_PORT", "HYDRA_LAUNCHER_ID")),
    _Launcher(
        "SLURM",
        "SLURM_PROCID",
        "SLURM_NTASKS",
        "SLURM_LOCALID",
        "SLURM_NTASKS_PER_NODE",
        ("SLURM_JOB_ID", "SLURM_STEP_ID"),
    ),
)


def discover(environ: Mapping[str, str], *, rank: int | None = None, ranks: int | None = None) -> Place:
    """Return this process's place. Explicit `rank` and `ranks` override every launcher's variables.

    Raises InvalidUsage if no rank is given, and InvalidArgument for invalid values.
    """
    if (rank is None) != (ranks is None):
        raise InvalidArgument("rank and ranks must be given together")
    if rank is not None and ranks is not None:
        local = _integer(environ, "LOCAL_RANK")
        place = Place(rank, ranks, rank if local is None else local, None, "arguments", _job(environ, ()))
        return _checked(place, environ)
    for launcher in _LAUNCHERS:
        found_rank = _integer(environ, launcher.rank)
        found_ranks = _ranks(environ, launcher)
        if found_rank is None or found_ranks is None or (launcher.source == "PMI" and _is_pmi_of_srun(environ)):
            continue
        if launcher.source == "SLURM" and found_ranks > 1 and _slurm.in_shell(environ):
            raise InvalidUsage(
                f"this Slurm job has room for {found_ranks} tasks, but no launcher has started this process: put srun, "
                "torchrun or mpirun before its command"
            )
        local_rank = _integer(environ, launcher.local_rank)
        local_ranks = _local_ranks(environ, launcher)
        if local_rank is None:
            local_rank = found_rank if local_ranks is None else found_rank % max(1, local_ranks)
        job = _job(environ, launcher.jobs)
        return _checked(Place(found_rank, found_ranks, local_rank, local_ranks, launcher.source, job), environ)
    half = [name for each in _LAUNCHERS for name in (each.rank, each.ranks) if name in environ]
    hint = f" ({', '.join(half)} alone is not enough)" if half else ""
    raise InvalidUsage(
        f"no launcher's variables name a rank{hint}: start with torchrun, mpirun or srun, set RANK and WORLD_SIZE, "
        "or call Communicator.init with explicit ranks"
    )


def launched(environ: Mapping[str, str]) -> Place | None:
    """Return this process's place if a launcher started it. A batch script is no launcher, even with one task."""
    try:
        place = discover(environ)
    except InvalidUsage:
        return None
    return None if place.source == "SLURM" and _slurm.in_shell(environ) else place


def _ranks(environ: Mapping[str, str], launcher: _Launcher) -> int | None:
    # Under srun --preserve-env, SLURM_NTASKS stays the allocation's.
    if launcher.source == "SLURM" and not _slurm.in_shell(environ):
        return _integer(environ, "SLURM_STEP_NUM_TASKS") or _integer(environ, launcher.ranks)
    return _integer(environ, launcher.ranks)


def _is_pmi_of_srun(environ: Mapping[str, str]) -> bool:
    """Srun's PMI gives neither local ranks nor an address. The mpiexec of MPICH and Intel MPI sets MPI_LOCALRANKID."""
    if "MPI_LOCALRANKID" in environ or "SLURM_PROCID" not in environ or _slurm.in_shell(environ):
        return False
    if environ.get("PMI_JOBID", "").startswith(f"{environ.get('SLURM_JOB_ID')}."):
        return True
    same_size = _integer(environ, "PMI_SIZE") == _ranks(environ, _LAUNCHERS[-1])
    return same_size and environ["PMI_RANK"] == environ["SLURM_PROCID"]


def _checked(place: Place, environ: Mapping[str, str]) -> Place:
    if place.ranks < 1 or not 0 <= place.rank < place.ranks:
        raise InvalidArgument(f"{place.source} gives rank {place.rank} of {place.ranks} ranks, which is out of range")
    address = environ.get("MASTER_ADDR") or None
    port = _integer(environ, "MASTER_PORT")
    if port is not None and not 0 < port < 65536:
        raise InvalidArgument(f"MASTER_PORT={port} is not a port")
    if address is None and place.local_ranks != place.ranks:
        # The step that mpirun starts its daemons in may leave out the node of rank 0.
        address = _slurm.first_node(environ, of_step=place.source not in ("Open MPI", "PMI"))
    if port is None and address is not None:
        # The port is the same on every rank and differs between jobs.
        port = 20000 + int.from_bytes(hashlib.sha256(os.fsencode(place.job)).digest()[:2], "big") % 20000
    secret = os.fsencode(environ.get("THESEUS_JOIN_SECRET", "").strip(" \t\r\n"))
    return replace(place, address=address, port=port, secret=secret)


def _integer(environ: Mapping[str, str], name: str) -> int | None:
    text = environ.get(name)
    if text is None or not text.strip():
        return None
    try:
        return int(text)
    except ValueError:
        raise InvalidArgument(f"{name}={text!r} is not a number") from None


def _local_ranks(environ: Mapping[str, str], launcher: _Launcher) -> int | None:
    return _slurm.local_tasks(environ) if launcher.source == "SLURM" else _integer(environ, launcher.local_ranks)


def _job(environ: Mapping[str, str], names: tuple[str, ...]) -> str:
    parts = [environ.get(name, "") for name in names]
    if environ.get("THESEUS_JOB_ID"):
        parts = [environ["THESEUS_JOB_ID"]]
    elif not any(parts):  # a batch script has set RANK and WORLD_SIZE itself, often with the same port in every job
        parts += [environ[name] for name in _BATCH_JOB_IDS if name in environ]
    return "/".join([*parts, environ.get("MASTER_ADDR", ""), environ.get("MASTER_PORT", "")])


_exchanges: dict[str, int] = {}


def exchange_unique_id(place: Place, create: Callable[[], bytes], timeout: float | None = None) -> bytes:
    """Return on every rank the unique id that rank 0 made with `create`. All ranks must call it equally often.

    If all ranks are local and no address is known, they use a Unix socket restricted to this user. Otherwise they use
    TCP at `address`, on the ports above `port`. Raises Timeout if ranks are missing after `timeout` seconds (default:
    THESEUS_INIT_TIMEOUT), and InvalidUsage if this rank's THESEUS_JOIN_SECRET differs from rank 0's.
    """
    if place.ranks == 1:
        return create()
    from theseus_py import _core, id_exchange, settings  # `discover` works without the extension

    if place.ranks > _MAX_RANKS:
        raise InvalidArgument(f"{place.source} says {place.ranks} ranks; a communicator has at most {_MAX_RANKS}")
    count = _exchanges[place.job] = _exchanges.get(place.job, 0) + 1
    all_local = place.local_ranks == place.ranks
    if place.address is None and not all_local:
        raise InvalidUsage(
            f"{place.source} started ranks on several hosts, but the address of rank 0 is unknown: set MASTER_ADDR "
            "and MASTER_PORT to an address and a free port of rank 0's host (mpirun -x MASTER_ADDR=... -x "
            "MASTER_PORT=...)"
        )
    # If the launcher gave the job no name, the ranks' common parent process identifies it.
    job = place.job if place.job.strip("/") or place.address is not None else f"parent {os.getppid()}"
    if timeout is None:
        timeout = settings.seconds("THESEUS_INIT_TIMEOUT")
    has_option = "THESEUS_JOIN_SECRET" in _core.setting_options()
    exchange = id_exchange.Exchange(
        job=f"{place.source}|{job}",
        number=count,
        rank=place.rank,
        ranks=place.ranks,
        all_local=all_local,
        address=place.address,
        port=place.port or 0,
        deadline=time.monotonic() + timeout,
        secret=place.secret if place.secret and not has_option else _core.join_secret(),
    )
    return id_exchange.serve(exchange, create) if place.rank == 0 else id_exchange.ask(exchange)
