"""Names as people type them."""

from __future__ import annotations

from theseus_common.collectives import collective_named


def collective_of(text: str) -> str:
    """Returns the name of nccl-tests' program for a collective in any spelling, also "all_reduce_perf": all_reduce.

    Raises ValueError with a suggestion for a misspelt name.
    """
    from theseus_py.perf.collectives import COLLECTIVES

    programs = {kind.title: kind.name for kind in COLLECTIVES.values()}
    return programs[collective_named(text.removesuffix("_perf"), list(programs))]
