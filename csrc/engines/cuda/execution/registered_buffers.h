// The buffers that the user has registered with a communicator, as its kernels take them
// (device::Request::input_views). Used under the communicator's lock.
#pragma once

#include <cstdint>
#include <map>
#include <memory>

#include "engines/cuda/execution/cuda_device.h"
#include "transport/gpu/buffer_loans.h"

namespace theseus {

// Held until it is removed, and by the requests that use it.
struct RegisteredBuffer {
  size_t bytes = 0;
  std::shared_ptr<Loan> loan;             // null: the rank is alone on its host
  std::shared_ptr<const void> with_nics;  // ends their registration; null: all ranks are on one host
  DeviceMemory views;                     // empty until all peers have mapped the buffer
};

class RegisteredBuffers {
 public:
  // `device` outlives this object. `loans`: for the other ranks of the host; null if there are none.
  RegisteredBuffers(CudaDevice& device, int ranks, std::unique_ptr<BufferLoans> loans)
      : device_(device), ranks_(ranks), loans_(std::move(loans)) {}

  // False if the buffer's data will keep going through slots; the log says why.
  bool add(const void* data, size_t bytes);
  // Undoes one add() that returned true.
  void remove(const void* data);
  // Serves the peers' registrations. Call before launches, but not between those of one.
  void poll();
  // The buffer that holds these bytes, if all peers and the NICs can read it.
  std::shared_ptr<RegisteredBuffer> find(const void* data, size_t bytes);

 private:
  Status lend(const void* data, RegisteredBuffer& buffer);

  CudaDevice& device_;
  const int ranks_;
  const std::unique_ptr<BufferLoans> loans_;
  std::multimap<const void*, std::shared_ptr<RegisteredBuffer>> buffers_;  // by start
  uint64_t next_poll_ns_ = 0;
};

}  // namespace theseus
