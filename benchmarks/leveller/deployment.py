"""LEVELLER's controller and agents on a virtual cluster, started by the commands of the manual."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.rigs.endless_job import start_logged
from benchmarks.rigs.machine import ROOT
from theseus_py.testbed import Testbed
from theseus_py.testbed.bed import HostProcess

__all__ = ["Deployment", "set_tcp"]


def set_tcp(bed: Testbed, settings: Mapping[str, str]) -> None:
    """Writes those sysctls of net.ipv4 that the kernel has, on all hosts. Raises RuntimeError."""
    files = {Path("/proc/sys/net/ipv4", name): value for name, value in settings.items()}
    writes = [f"echo {value} > {file}" for file, value in files.items() if file.exists()]
    for process in [bed.start(host, ["sh", "-ec", "\n".join(writes)]) for host in range(bed.shape.hosts)]:
        if process.wait(30):
            raise RuntimeError(f"a virtual host refuses the sysctls {', '.join(settings)}")


class Deployment:
    """The controller on host 0, and an agent on each host. `controller` and `agent` are further options."""

    def __init__(self, bed: Testbed, folder: Path, controller: Sequence[str] = (), agent: Sequence[str] = ()) -> None:
        self._bed, self._folder = bed, folder
        self._address = ["--controller", bed.shape.management_address(0)]
        self._processes = [self._start(0, ["controller", *controller], folder / "controller.log")]
        while not (folder / "controller.log").read_text().count("listening"):
            with suppress(TimeoutError):
                self._processes[0].wait(0.1)
            self.check()
        for host in range(bed.shape.hosts):
            # The hosts share a kernel and its name.
            words = ["agent", *self._address, "--host", f"host{host}", *agent]
            self._processes.append(self._start(host, words, folder / f"agent{host}.log"))

    def __enter__(self) -> Deployment:
        return self

    def __exit__(self, *_: object) -> None:
        for each in self._processes:
            each.kill()
            with suppress(TimeoutError):
                each.wait(5)

    def check(self) -> None:
        """Raises RuntimeError if a process has ended."""
        for each in self._processes:
            if each.poll() is not None:
                raise RuntimeError(f"a process of LEVELLER ended with {each.poll()}: see {self._folder}")

    def status(self) -> dict[str, Any]:
        """Returns what `leveller status --json` prints."""
        self.check()
        with tempfile.NamedTemporaryFile("r") as output:
            failed = self._start(0, ["status", "--json", *self._address], Path(output.name)).wait(60)
            if failed:
                raise RuntimeError(output.read())
            status: dict[str, Any] = json.load(output)
            return status

    def _start(self, host: int, words: Sequence[str], log: Path) -> HostProcess:
        command = [sys.executable, "-m", "leveller", *words, "--secret", str(self._folder / "secret")]
        return start_logged(self._bed, host, command, {**os.environ, "PYTHONPATH": str(ROOT)}, log)
