// A write's completion does not prove that a GPU sees the data: it may still be on its way over PCIe. A read by the
// same NIC cannot overtake it, so one is made over a queue pair that is connected to itself.
#pragma once

#include <array>
#include <memory>

#include "transport/verbs/stream.h"

namespace theseus::verbs {

// The queue pair for such reads. It opens at the first, and again after a failure.
class LoopbackReader {
 public:
  // `depth`: the most reads at a time.
  LoopbackReader(Domain domain, uint32_t depth) : domain_(std::move(domain)), depth_(depth) {}

  // Begins to read a byte.
  Status read(const void* address, uint32_t remote_key);
  // How many have completed since the last call.
  Result<size_t> poll();
  // Gives up those that have not.
  void close() { pair_ = nullptr; }

 private:
  struct alignas(4096) Page {
    uint8_t byte = 0;
  };
  Status open();

  const Domain domain_;
  const uint32_t depth_;
  std::unique_ptr<Page> page_;
  std::unique_ptr<Registration> registration_;
  std::shared_ptr<CompletionQueue> queue_;
  std::shared_ptr<QueuePair> pair_;
};

class WriteFlusher {
 public:
  WriteFlusher(const Domain& domain, int rail) : port_(domain.port()), rail_(rail), reader_(domain, 1) {}

  // Returns when the GPU sees what the port has written to `buffer`.
  Status flush(const Payload& buffer);

 private:
  Status read(const Payload& buffer);

  const Port& port_;
  const int rail_;
  std::array<uint8_t, 1> byte_ = {};
  LoopbackReader reader_;
  uint64_t retry_at_ns_ = 0;
};

}  // namespace theseus::verbs
