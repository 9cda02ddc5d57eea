"""Data-parallel training in JAX, which opens NCCL itself: jax_job.py ADDRESS HOSTS STEPS, once on each host."""

from __future__ import annotations

import os
import sys
import time

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

_WIDTH, _ROWS_OF_A_DEVICE, _RATE = 1024, 64, 0.1


def _loss(weights: jax.Array, batch: jax.Array) -> jax.Array:
    return jax.numpy.mean((jax.numpy.tanh(batch @ weights) - batch) ** 2)


def _step(weights: jax.Array, batch: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    loss, gradient = jax.value_and_grad(_loss)(weights, batch)
    return weights - _RATE * gradient, loss, jax.numpy.linalg.norm(gradient)


def main(address: str, hosts: str, steps: str) -> None:
    """The first host prints each step, as the programs for PyTorch do."""
    host = int(os.environ["PET_NODE_RANK"])
    jax.distributed.initialize(address, int(hosts), host)
    mesh, random = Mesh(jax.devices(), ("data",)), np.random.default_rng(0)
    whole, by_rows = NamedSharding(mesh, PartitionSpec()), NamedSharding(mesh, PartitionSpec("data"))

    def drawn(rows: int, sharding: NamedSharding) -> jax.Array:
        values = random.standard_normal((rows, _WIDTH), np.float32) / _WIDTH**0.5
        return jax.make_array_from_callback(values.shape, sharding, values.__getitem__)

    weights, step = drawn(_WIDTH, whole), jax.jit(_step, out_shardings=whole)
    for number in range(1, int(steps) + 1):
        weights, loss, norm = step(weights, drawn(_ROWS_OF_A_DEVICE * mesh.size, by_rows))
        line = f"jax step {number} loss {float(loss):.9g} norm {float(norm):.9g} at {time.time():.6f}"
        if host == 0:
            print(line, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
