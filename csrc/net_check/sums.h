// AllReduces of drawn numbers on one GPU, over any communicator of the real NCCL.
#pragma once

#include <cstdint>
#include <random>
#include <vector>

#include "engines/nccl/real_comm.h"

namespace theseus::net_check {

// Nothing is released, since the process ends with the check. The functions that take a communicator are collective.
class Sums {
 public:
  Sums(cuda::Driver& driver, int device, int rank) : driver_(driver), device_(device), random_(rank + 1) {}

  // New input, so that a stale buffer cannot give the right result. Its sum depends on the order of the additions.
  Status draw(size_t bytes);
  // Sums the input, and returns the seconds that this rank has waited.
  Result<double> sum(RealComm& comm);
  // The bits of the last sum.
  Result<std::vector<uint32_t>> result();
  // The largest of all ranks' values. Overwrites the result.
  Result<double> largest(RealComm& comm, double value);

 private:
  Status copy(void* to, const void* from, size_t bytes);
  Status reduce(RealComm& comm, const void* input, size_t bytes, RedOp op);

  cuda::Driver& driver_;
  const int device_;
  std::minstd_rand random_;
  cuda::Stream stream_ = nullptr;
  void* input_ = nullptr;
  void* output_ = nullptr;
  size_t bytes_ = 0;
  size_t capacity_ = 0;
};

}  // namespace theseus::net_check
