"""Average a NumPy array over the ranks that torchrun, mpirun or srun started."""

import numpy as np

import theseus_py

with theseus_py.Communicator.from_env() as communicator:
    data = np.full(4, communicator.rank, np.float32)
    communicator.all_reduce(data, op="avg")
    print(f"rank {communicator.rank}: {data}")
    assert np.allclose(data, (communicator.ranks - 1) / 2)
