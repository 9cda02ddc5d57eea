// The proxy's side of the LL protocol (kernels/kernel_abi.h). Only the data crosses the network: the sender's proxy
// removes the flags, and the receiver's adds them again.
#pragma once

#include <cstdint>
#include <optional>

#include "kernels/kernel_abi.h"

namespace theseus {

struct MessageHead {
  uint32_t bytes = 0;
  uint32_t tag = 0;
};

// The lines of one message of a link that has some, in host memory. Messages are numbered from 1.
class MessageLines {
 public:
  MessageLines(const device::Link& link, uint64_t number);

  // Nothing until the kernel has written the header, and all lines of a message that fits.
  std::optional<MessageHead> poll() const;
  bool fits(uint32_t bytes) const { return bytes <= device::longest_ll_message(count_); }
  // After poll(), of a message that fits.
  void read(void* to, uint32_t bytes) const;
  // Of a message that does not fit, only the header: a kernel that expects lines then finds the mismatch.
  void write(const MessageHead& head, const void* data) const;

 private:
  device::U64* const words_;
  const uint32_t count_;
  const uint32_t flag_;
  const bool sweeps_;
};

}  // namespace theseus
