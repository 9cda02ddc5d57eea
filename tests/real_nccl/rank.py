"""One rank of jobs.run: rank.py MODULE.FUNCTION FOLDER ARGUMENTS. It knows only the C APIs of CUDA and NCCL."""

import contextlib
import ctypes
import faulthandler
import importlib
import itertools
import json
import os
import signal
import sys
import time
from ctypes import byref, c_void_p
from pathlib import Path

import numpy as np
from abi.binding import IN_PROGRESS, SUCCESS, Config, Nccl, UniqueId, size

NOT_READY = 600


def with_values(options, values):
    """Sets members of an ncclConfig_t or an ncclCollConfig_t."""
    for name, value in values.items():
        setattr(options, name, value)
    return byref(options)


class Rank:
    def __init__(self, folder):
        self.folder, self.number, self.ranks = folder, int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self.cuda, self.nccl = ctypes.CDLL("libcuda.so.1"), Nccl(Path())
        self._meetings = itertools.count()
        self.use_gpu(int(os.environ["LOCAL_RANK"]))
        self.stream = self.new_stream()

    def driver(self, function, *arguments):
        error = getattr(self.cuda, function)(*arguments)
        assert error == 0, f"{function} returned {error}"

    def made_by(self, function, *arguments):
        handle = c_void_p()
        self.driver(function, byref(handle), *arguments)
        return handle

    def use_gpu(self, device):
        self.driver("cuInit", 0)
        self.driver("cuCtxSetCurrent", self.made_by("cuDevicePrimaryCtxRetain", device))

    def new_stream(self):
        return self.made_by("cuStreamCreateWithPriority", 1, 0)

    def on_gpu(self, values):
        """An array in the GPU's memory, which on this machine the processor can reach too."""
        values = np.asarray(values)
        memory = self.made_by("cuMemAlloc_v2", size(max(values.nbytes, 1)))
        array = np.frombuffer((ctypes.c_char * values.nbytes).from_address(memory.value), values.dtype)
        array[:] = values
        return array

    def synchronize(self):
        self.driver("cuCtxSynchronize")

    def is_idle(self, stream):
        return self.cuda.cuStreamQuery(stream) != NOT_READY

    def meet(self, data=b""):
        """Waits for all ranks, and returns the data of rank 0."""
        stem = self.folder / f"meeting{next(self._meetings)}"
        stem.with_suffix(f".new{self.number}").write_bytes(data)
        stem.with_suffix(f".new{self.number}").rename(stem.with_suffix(f".{self.number}"))
        while not all(stem.with_suffix(f".{rank}").exists() for rank in range(self.ranks)):
            time.sleep(0.002)
        return stem.with_suffix(".0").read_bytes()

    def outcome(self, result, *comms):
        """The result of a call, which non-blocking communicators give later, even where it has returned success."""
        if result not in (SUCCESS, IN_PROGRESS):
            return result
        states = []
        for comm in comms:
            state = ctypes.c_int(IN_PROGRESS)
            while (asked := self.nccl.ncclCommGetAsyncError(comm, byref(state))) == 0 and state.value == IN_PROGRESS:
                time.sleep(0.0005)
            states.append(asked or state.value)
        return max(states, default=SUCCESS)

    def check(self, result, *comms):
        self.nccl.check(self.outcome(result, *comms))

    def join(self, **config):
        unique_id = UniqueId.from_buffer_copy(self.meet(bytes(self.nccl.unique_id()) if self.number == 0 else b""))
        comm, options = c_void_p(), with_values(Config.default(), config)
        self.check(self.nccl.ncclCommInitRankConfig(byref(comm), self.ranks, unique_id, self.number, options), comm)
        return comm

    def child_of(self, result, parent, child, has_child=True):
        """Waits for a split or a shrink. A non-blocking parent gives the handle later."""
        while (result := self.outcome(result, parent)) == SUCCESS and has_child and not child:
            time.sleep(0.0005)
        return self.outcome(result, child) if result == SUCCESS and child else result

    @contextlib.contextmanager
    def captured(self, stream):
        """Yields the handle that gets the graph. In the global mode, which forbids the most."""
        graph = c_void_p()
        self.driver("cuStreamBeginCapture", stream, 0)
        yield graph
        self.driver("cuStreamEndCapture", stream, byref(graph))


def main(function, folder, arguments):
    faulthandler.enable()
    faulthandler.register(signal.SIGTERM, sys.stdout)  # some cases redirect their errors
    module, name = function.split(".")
    rank = Rank(Path(folder))
    result = getattr(importlib.import_module(f"real_nccl.{module}"), name)(rank, **json.loads(arguments))
    (rank.folder / f"result{rank.number}").write_text(json.dumps(result))
    rank.meet()


if __name__ == "__main__":
    main(*sys.argv[1:])
