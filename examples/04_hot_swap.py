"""Publish a schedule to a running job, and switch it on and off with an attribute."""

import numpy as np

import theseus_py
from theseus_py import context

COUNT = 1024


def run_until(communicator: theseus_py.Communicator, schedule: str) -> None:
    """Keep making requests until `schedule` is selected. All ranks switch before the same request."""
    while communicator.explain("AllReduce", COUNT).chosen != schedule:
        data = np.ones(COUNT, np.float32)
        communicator.all_reduce(data)
        assert (data == communicator.ranks).all()
    print(f"rank {communicator.rank} runs {schedule}")


with theseus_py.Communicator.from_env() as communicator:
    built_in = communicator.explain("AllReduce", COUNT).chosen
    if communicator.rank == 0:
        context.new_attr("congested", initial=1)
        context.new_sched("my_ring", "AllReduce", algorithm="ring", usable="congested > 0")
        context.sync()
    run_until(communicator, "my_ring")

    if communicator.rank == 0:
        context.set_exo("congested", 0)
    run_until(communicator, built_in)
