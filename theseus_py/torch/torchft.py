"""A process group for torchft, which reconfigures it whenever a replica has died or joined.

from theseus_py.torch.torchft import ProcessGroupTheseus

manager = torchft.Manager(pg=ProcessGroupTheseus(), ...)
"""

from __future__ import annotations

import secrets
from datetime import timedelta
from typing import Any

from theseus_py import _core, settings
from theseus_py.torch import compat, factory, groups

try:
    from torchft.process_group import ProcessGroupWrapper
except ModuleNotFoundError as error:
    if error.name != "torchft":
        raise
    advice = "pip install '.[torchft]', with Python 3.13 or older"
    raise ModuleNotFoundError(f"torchft is missing: {advice}", name="torchft") from None

__all__ = ["ProcessGroupTheseus"]


class ProcessGroupTheseus(ProcessGroupWrapper):  # type: ignore[misc]
    """Takes the place of torchft's ProcessGroupGloo, for CPU tensors. `timeout` bounds joining and each call."""

    def __init__(self, timeout: timedelta = timedelta(seconds=60)) -> None:
        super().__init__(timeout)
        self._lineage = secrets.token_hex(8)
        self._setting_options = _core.setting_options()  # torchft makes the groups later, on its own thread
        factory.compiled_adapter()  # which may take a minute, so not while the other replicas wait

    def _create_pg(self, store: Any, rank: int, world_size: int) -> Any:
        ranks = self._global_ranks if len(self._global_ranks or ()) == world_size else []
        seconds = self._timeout.total_seconds()
        with settings.options(**self._setting_options):
            backend = factory.create(store, rank, world_size, seconds, "torchft", ranks, lineage=self._lineage)
        return compat.group_around(backend, store)

    def getBackendName(self) -> str:
        return f"torchft-{groups.NAME}"
