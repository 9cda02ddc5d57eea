"""Synthesis of AllGather, ReduceScatter, AllReduce and Broadcast for any fabric.

    from resccl.fabric import load
    from resccl.synthesis import predict, synthesise
    fabric = load("cluster.toml")
    for found in synthesise(fabric, "AllReduce", 64 << 20):    # better and better, each verified
        print(found.plan.name, found.seconds, found.bound_seconds)
    predict(any_plan, fabric, 64 << 20)                        # seconds, by the same model

A size is a rank's buffer; for AllGather and ReduceScatter it is all blocks together. `synthesise` needs SciPy (the
extra `synth`), and `predict` does not.

`bound` finds the tightest cut, `ways` the connections worth having, and `shares` how many trees each carries. `packing`
makes the trees, `greedy` makes them for small sizes, `order` turns them into a plan, and `timing` predicts its time.
`search` drives them all.
"""

from resccl.synthesis.bound import Bound, find_bound
from resccl.synthesis.search import Schedule, synthesise
from resccl.synthesis.timing import predict

__all__ = ["Bound", "Schedule", "find_bound", "predict", "synthesise"]
