"""A training graph on a simulated network: predicts the gain from an order of coflows.

    outcome = simulate(graph, Fabric(rate=50e9), HERMOD)
    outcome.iteration, outcome.waits(), outcome.finished()

Links and flows are fluid (flowsim), and computations take the time that the graph says. `predict` gives the seconds of
an iteration alone, for comparison with a run.
"""

from hermod.sim.fabric import Fabric
from hermod.sim.outcome import BUBBLE, Outcome
from hermod.sim.policy import BY_TYPE, BYTE_SCHEDULER, FAIR, HERMOD, LINA, POLICIES, Policy
from hermod.sim.simulate import JobLevels, predict, simulate, simulate_jobs

__all__ = [
    "BUBBLE",
    "BYTE_SCHEDULER",
    "BY_TYPE",
    "FAIR",
    "HERMOD",
    "LINA",
    "POLICIES",
    "Fabric",
    "JobLevels",
    "Outcome",
    "Policy",
    "predict",
    "simulate",
    "simulate_jobs",
]
