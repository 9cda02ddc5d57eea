// Copies between host memory and a GPU's that a NIC makes, over a queue pair that is connected to itself.
//
// A kernel waits for these copies. One by CUDA could in turn wait for that kernel: behind it in the same hardware
// queue, or behind a cudaFree in another thread.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <vector>

#include "drivers/verbs/queues.h"

namespace theseus::verbs {

struct GpuCopy {
  uint8_t* to = nullptr;
  const uint8_t* from = nullptr;
  size_t bytes = 0;
  bool to_gpu = false;
};

// Those of one NIC.
class LoopbackCopier {
 public:
  // `seconds`: after which a copy fails.
  LoopbackCopier(Domain domain, double seconds) : domain_(std::move(domain)), seconds_(seconds) {}

  // Waits until the copy is visible. `remote_key`: of its side on the GPU. After a failure, the NIC writes nothing
  // more.
  Status copy(const GpuCopy& copy, uint32_t remote_key);

 private:
  Status open();
  Status copy_piece(const GpuCopy& piece, uint32_t remote_key);
  Status read(const uint8_t* from, size_t bytes, uint32_t remote_key);
  Status await_completion();
  abi::Segment staged(size_t bytes) const;

  const Domain domain_;
  const double seconds_;
  std::vector<uint8_t> staging_;
  std::unique_ptr<Registration> registration_;
  std::shared_ptr<CompletionQueue> completions_;
  std::shared_ptr<QueuePair> pair_;  // null before the first copy, and after a failure
};

// Those of a backend's NICs, where one may be dead. Thread-safe.
class NicCopies {
 public:
  // Tries the NICs of these registrations in order, except those that have failed lately. False: it is up to the
  // driver.
  Result<bool> copy(const GpuCopy& copy, std::span<const Registration* const> registrations);

 private:
  struct Nic {
    std::unique_ptr<LoopbackCopier> copier;
    uint64_t retry_at_ns = 0;
    uint64_t backoff_ns = 0;
  };
  static bool copy_by(Nic& nic, const GpuCopy& copy, const Registration& registration);

  std::mutex mutex_;
  std::map<const abi::Domain*, Nic> nics_;
  bool has_worked_ = false;
  bool has_waited_ = false;  // in vain for a NIC, since the last copy that worked
};

}  // namespace theseus::verbs
