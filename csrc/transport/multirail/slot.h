// The memory of one message between hosts: its header, and behind it the payload, unless that is in a caller's buffer.
#pragma once

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <memory>
#include <new>
#include <utility>

#include "transport/backend.h"

namespace theseus {

// Grows to the largest size asked for. A move hands the memory on.
class MessageSlot {
 public:
  MessageSlot() = default;
  MessageSlot(MessageSlot&& other) noexcept { *this = std::move(other); }
  MessageSlot& operator=(MessageSlot&& other) noexcept {
    memory_ = std::move(other.memory_);
    capacity_ = std::exchange(other.capacity_, 0);
    borrowed_ = std::exchange(other.borrowed_, {});
    return *this;
  }

  // Makes room for an own payload; false if there is no memory. The contents are lost if the slot grows.
  bool reserve(size_t bytes, size_t slot_bytes) {
    borrowed_ = {};
    if (bytes <= capacity_ && memory_ != nullptr) [[likely]]
      return true;
    const size_t capacity = std::max(bytes, std::min(slot_bytes, std::max(std::bit_ceil(bytes), kMinCapacity)));
    const size_t room = (sizeof(MessageHeader) + capacity + 63) / 64 * 64;
    memory_.reset(static_cast<uint8_t*>(std::aligned_alloc(64, room)));
    capacity_ = memory_ == nullptr ? 0 : capacity;
    return memory_ != nullptr;
  }
  // After reserve(): the payload is in the caller's memory instead.
  void borrow(const Payload& payload) { borrowed_ = payload; }
  // Becomes a copy of `other` that owns its payload. SystemError if there is no memory; else a GPU's error.
  Status copy(const MessageSlot& other, size_t slot_bytes) {
    if (!reserve(other.header().bytes, slot_bytes)) return Status::system("no memory for a message");
    set_header(other.header());
    return copy_payload(payload(), other.payload(), other.header().bytes);
  }

  bool valid() const { return memory_ != nullptr; }
  bool borrowed() const { return borrowed_.data != nullptr; }
  // Whether a NIC may access the payload between calls.
  bool registered() const { return borrowed_.region != nullptr; }
  MessageHeader& set_header(const MessageHeader& header) { return *new (memory_.get()) MessageHeader(header); }
  MessageHeader& header() const { return *reinterpret_cast<MessageHeader*>(memory_.get()); }
  Payload payload() const { return borrowed() ? borrowed_ : Payload{memory_.get() + sizeof(MessageHeader), nullptr}; }
  OutgoingMessage outgoing() const { return {&header(), payload()}; }
  // Of header and payload.
  size_t length() const { return sizeof(MessageHeader) + header().bytes; }

 private:
  static constexpr size_t kMinCapacity = 4096;
  struct Free {
    void operator()(uint8_t* memory) const { std::free(memory); }
  };
  std::unique_ptr<uint8_t, Free> memory_;
  size_t capacity_ = 0;
  Payload borrowed_;
};

}  // namespace theseus
