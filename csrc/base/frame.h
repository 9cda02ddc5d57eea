// The framing of all control streams: a 32-bit payload length, a 32-bit type, then the payload. No I/O.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>

#include "base/wire.h"

namespace theseus {

struct Frame {
  uint32_t type = 0;
  std::string payload;
};

inline std::string encode_frame(uint32_t type, std::string_view payload) {
  return WireWriter().number(static_cast<uint32_t>(payload.size())).number(type).raw(payload).take();
}

// Cuts a stream into frames, in whatever pieces it arrives.
class FrameDecoder {
 public:
  explicit FrameDecoder(size_t max_payload_bytes) : max_payload_bytes_(max_payload_bytes) {}

  void feed(const void* data, size_t bytes) {
    buffer_.erase(0, std::exchange(consumed_, 0));
    buffer_.append(static_cast<const char*>(data), bytes);
  }
  // Whether the next frame announces a payload above the limit. The stream cannot be read any further.
  bool oversized() const { return length() > max_payload_bytes_; }
  // The bytes that are certain to belong to the next frame and have not been fed; 0 if it is complete.
  size_t missing() const { return kHeaderBytes + length() - std::min(unread().size(), kHeaderBytes + length()); }

  std::optional<Frame> next() {
    if (oversized() || missing() > 0) return std::nullopt;
    WireReader in(unread());
    const auto bytes = in.number<uint32_t>();
    Frame frame{in.number<uint32_t>(), in.raw(bytes)};
    consumed_ += kHeaderBytes + bytes;
    if (consumed_ == buffer_.size()) reset();
    return frame;
  }
  // Also frees the memory, which one large frame would otherwise hold for the life of a connection.
  void reset() {
    std::string().swap(buffer_);
    consumed_ = 0;
  }

 private:
  static constexpr size_t kHeaderBytes = 2 * sizeof(uint32_t);
  std::string_view unread() const { return std::string_view(buffer_).substr(consumed_); }
  size_t length() const { return unread().size() < kHeaderBytes ? 0 : WireReader(unread()).number<uint32_t>(); }

  size_t max_payload_bytes_;
  std::string buffer_;
  size_t consumed_ = 0;
};

}  // namespace theseus
