"""An AllReduce between two GPUs, real (THESEUS_DEVICE=cuda) or emulated (cuda-emu), driven by one thread."""

import numpy as np

import theseus_py
from theseus_py import device

GPUS = [0, 1]

communicators = theseus_py.init_all(len(GPUS), devices=GPUS)
streams = [device.Stream(gpu) for gpu in GPUS]
arrays = [device.from_numpy(np.full(4, gpu + 1, np.float32), gpu) for gpu in GPUS]
with theseus_py.group():
    for gpu in GPUS:
        communicators[gpu].all_reduce(arrays[gpu], stream=streams[gpu])  # returns once the kernel is enqueued
for gpu in GPUS:
    result = arrays[gpu].numpy(streams[gpu])  # copies to the host in stream order
    print(f"GPU {gpu}: {result}")
    assert (result == 3).all()
for communicator in communicators:
    communicator.destroy()
