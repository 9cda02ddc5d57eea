// Finds calls to which one rank passes host memory and another GPU memory. Such calls go to different engines, which
// would wait for each other without end. No I/O, and not thread-safe.
//
// Calls match in order within a sequence: a communicator's collectives, or the transfers from one rank to another. A
// rank reports its counts to the other end of a transfer, and for collectives to the next rank: if any two ranks
// differ, then a rank with host memory stands before one with GPU memory. A sequence without host calls is not
// reported.
//
// Each engine matches only its own calls, so ranks get away with making a host call and a GPU call in opposite orders.
// That looks like a mismatch until the second call comes. Only one that lasts is therefore a fault.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <string>
#include <utility>

namespace theseus {

class MemoryKinds {
 public:
  struct Report {
    int destination = 0;
    std::string message;
  };

  struct Mismatch {
    int comparisons = 0;  // in a row that have found it; 0: there is none
    std::string message;
  };

  MemoryKinds(int rank, int ranks) : rank_(rank), ranks_(ranks) {}

  void add_collective(bool on_gpu) { add(collectives(), on_gpu); }
  void add_transfer(bool sends, int peer, bool on_gpu) { add({sends ? Role::Send : Role::Receive, peer}, on_gpu); }
  // Replaces all that was reported by reports that show no mismatch.
  void withdraw();
  // Of the sequence whose calls have gone unreported for longest.
  std::optional<Report> take_report();
  // Ignores a malformed message.
  void receive(int source, const std::string& message);
  // Compares this rank's calls with the reports so far, and returns the oldest mismatch. Either rank may be far ahead.
  Mismatch compare();

 private:
  enum class Role : uint8_t { Collective, Send, Receive };
  using Key = std::pair<Role, int>;  // with the rank that gets the reports
  struct Counts {
    uint64_t host = 0;
    uint64_t gpu = 0;
  };
  struct Sequence {
    Counts own;
    Counts reported;
    int reporter = -1;
    int mismatches = 0;  // in a row, since one of the missing calls has come
    bool is_unreported = false;
  };

  Key collectives() const { return {Role::Collective, (rank_ + 1) % ranks_}; }
  void add(Key key, bool on_gpu);
  void queue_report(Key key, Sequence& sequence);
  std::string describe(Role role, int other) const;

  int rank_;
  int ranks_;
  std::map<Key, Sequence> sequences_;
  std::deque<Key> unreported_;
};

}  // namespace theseus
