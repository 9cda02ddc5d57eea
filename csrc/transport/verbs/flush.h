// A write's completion does not prove that a GPU sees the data: it may still be on its way over PCIe. A read by the
// same NIC cannot overtake it, so one is made over a queue pair that is connected to itself.
#pragma once

#include <array>
#include <memory>

#include "transport/verbs/stream.h"

namespace theseus::verbs {

class WriteFlusher {
 public:
  WriteFlusher(const Port& port, int rail) : port_(port), rail_(rail) {}

  // Returns when the GPU sees what the port has written to `buffer`.
  Status flush(const Payload& buffer);

 private:
  Status open();
  Status read(const Payload& buffer);

  const Port& port_;
  const int rail_;
  std::array<uint8_t, 1> byte_ = {};
  std::unique_ptr<Ring> memory_;
  std::shared_ptr<CompletionQueue> queue_;
  std::shared_ptr<QueuePair> pair_;
  uint64_t retry_at_ns_ = 0;
};

}  // namespace theseus::verbs
