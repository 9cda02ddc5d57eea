// The host memory that detours pin: at most 64 MiB a process, and none while it is healthy.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include "base/result.h"

namespace theseus::nccl_net {

// The memory that padding is read from, which stays zero, or written to, which nobody reads. All connections share it.
std::span<uint8_t> padding_memory(bool receives);

// Whole pages for one end of a connection. Thread-safe.
class PinnedBuffer {
 public:
  // An end that may need a buffer holds one of these, so that the first to ask leave enough for the others.
  struct Claim {
    Claim();
    ~Claim();
    Claim(const Claim&) = delete;
    Claim& operator=(const Claim&) = delete;
  };

  // An equal part of the limit for each claim, from 16 KiB to 4 MiB.
  static Result<std::unique_ptr<PinnedBuffer>> make();
  PinnedBuffer(uint8_t* data, size_t bytes) : data_(data), bytes_(bytes) {}
  ~PinnedBuffer();
  PinnedBuffer(const PinnedBuffer&) = delete;
  PinnedBuffer& operator=(const PinnedBuffer&) = delete;

  uint8_t* data() const { return data_; }
  size_t size() const { return bytes_; }

 private:
  uint8_t* const data_;
  const size_t bytes_;
};

}  // namespace theseus::nccl_net
