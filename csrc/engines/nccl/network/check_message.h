// Between a rank and its child theseus-net-check (csrc/net_check), over a socket of messages that is the child's input.
//
// The child's arguments are: NCCL's path, its GPU's UUID, its rank, the number of ranks, and a name for the job. Rank 0
// sends NCCL's ids, each child gets them from its parent, and each sends one outcome. It ends when the socket closes.
#pragma once

#include <cstddef>
#include <string>

namespace theseus {

inline constexpr const char* kNetCheckFile = "theseus-net-check";

struct CheckMessage {
  static constexpr size_t kMostBytes = 1024;
  enum class Kind : char {
    Running = 'r',
    Busy = 'b',  // only between ranks: another communicator has its turn on the GPU
    Ids = 'i',
    Passed = 'p',
    Failed = 'f',
    Unfit = 'u',  // a failure that another try would not mend
  };

  Kind kind = Kind::Running;
  std::string text = {};

  std::string encode() const { return static_cast<char>(kind) + text.substr(0, kMostBytes - 1); }
  static CheckMessage decode(const std::string& bytes) {
    if (bytes.find_first_of("rbipfu") != 0) return {Kind::Failed, "its process has sent a malformed message"};
    return {static_cast<Kind>(bytes[0]), bytes.substr(1)};
  }
};

}  // namespace theseus
