// What the bindings need to know about GPUs: the driver of this process, and streams as Python names them.
#pragma once

#include <pybind11/pybind11.h>

#include <memory>

#include "bindings/arrays/buffer.h"
#include "drivers/cuda/api.h"
#include "runtime/communicator.h"

namespace theseus::bindings {

// The driver that new communicators use; null: host memory.
cuda::Driver* gpu_driver();
// Null under THESEUS_DEVICE=auto too, where it leaves CUDA alone.
cuda::Driver* required_gpu_driver(bool host_memory);

// The stream for a call on a GPU. `stream` is an int, or has `__cuda_stream__`, torch's `cuda_stream`, CuPy's `ptr`, or
// an int `handle`. None: the stream that the buffer's owner named, else the default stream.
void* stream_of(const char* function, pybind11::handle stream, const Buffer& buffer);

// Refuses memory that the communicator cannot work on: host memory if there is a `driver`, GPU memory if it is null.
void check_place(const Role& role, const Buffer& buffer, cuda::Driver* driver);

// Under THESEUS_DEVICE=auto: refuses what its owner calls GPU memory, but the runtime would read as host memory.
void check_known(const Buffer& buffer, const Communicator& communicator, void* stream);

// Work that is done when `stream` has finished what it holds now. `communicator` must live while the work is used.
Result<std::shared_ptr<Work>> work_of_stream(cuda::Driver& driver, int device, void* stream);

}  // namespace theseus::bindings
