// The DSCP of a data connection's packets, by which switches prioritise them; and the list of this process's marked
// connections, which LEVELLER's agent then leaves alone.
#pragma once

#include <array>
#include <compare>
#include <cstdint>
#include <vector>

#include "priority/coflow.h"

namespace theseus {

// A connection as the network sees it. Addresses are those of IPv6, or IPv4 mapped into them.
struct ConnectionName {
  std::array<uint8_t, 16> source{};
  std::array<uint8_t, 16> destination{};
  uint16_t source_port = 0;
  uint16_t destination_port = 0;

  friend auto operator<=>(const ConnectionName&, const ConnectionName&) = default;
};

// Of one socket, whose owner closes it after leave(). Until set(), it keeps the DSCP of its handshake.
class TrafficClass {
 public:
  TrafficClass() = default;
  ~TrafficClass() { leave(); }
  TrafficClass(const TrafficClass&) = delete;
  TrafficClass& operator=(const TrafficClass&) = delete;

  // `fd` is connected.
  void join(int fd);
  void leave();
  // A system call where it differs from what was set before. The two bits of ECN stay the kernel's.
  void set(Mark mark) {
    was_lowered_ |= mark.has_priority() && mark.priority < dscp_of_handshake_;
    if (mark.dscp() != dscp_) [[unlikely]]
      change(mark.dscp());
  }
  // Whether packets have had a priority below the handshake's, and so may have starved although that was prompt.
  bool was_lowered() const { return was_lowered_; }

 private:
  void change(uint8_t dscp);

  int fd_ = -1;
  uint8_t dscp_ = 0;
  uint8_t dscp_of_handshake_ = 0;
  bool was_lowered_ = false;
  ConnectionName name_;  // as it is listed; without ports: it is not
};

// All connections of this process that have a TrafficClass. They are listed from begin() on.
class ClassedConnections {
 public:
  static void begin();
  // Changes whenever the list does.
  static uint64_t version();
  static std::vector<ConnectionName> list();
};

}  // namespace theseus
