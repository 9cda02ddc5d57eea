"""The decisions of healing: which NIC is degraded, how to split the traffic, and what to publish.

`floors` gives lower bounds. `solve` splits the traffic with a linear program, `rounding` turns the split into whole
messages, and `plan` encodes them as arguments of the generator `healed` (csrc/compiler/algorithms/healed.h). `evidence`
blames NICs for slow flows, `health` estimates their health, `causes` and `slow_paths` conclude from `paths` what is
at fault, and `publish` chooses the records for the job log. Nothing here does I/O or reads a clock.
"""

from theseus_py.healing.floors import floor
from theseus_py.healing.plan import Plan, chunks_for, plan, plan_for
from theseus_py.healing.solve import COLLECTIVES, Collective, Health, NoWay

__all__ = ["COLLECTIVES", "Collective", "Health", "NoWay", "Plan", "chunks_for", "floor", "plan", "plan_for"]
