// The thread that changes classes. It reports pairs to the agent, receives the class of each, relays messages between
// the two ends of a pair, and advances changes. It starts with the first connected pair, and sleeps unless one changes.
#pragma once

#include <cstdint>
#include <map>
#include <utility>
#include <vector>

#include "base/os/fd.h"
#include "leveller_shim/shim/agent_link.h"
#include "leveller_shim/shim/context.h"

namespace theseus::rdma {

class Worker {
 public:
  static void start();
  // Pairs came, went or changed their state.
  static void wake();

 private:
  // A context and the number of a pair there.
  using Place = std::pair<uint64_t, uint32_t>;

  [[noreturn]] void run();
  // Waits until there is something to do; true: pairs changed.
  bool sleep(bool busy);
  // Tells the agent which pairs there are now.
  void tell();
  void take(FrameType type, const std::byte* payload, size_t size);
  // Moves all changes on; returns whether any is under way.
  bool advance();
  void say(Context& context, const Outputs& out);
  const PairFrame* told(const Context& context, uint32_t number) const;

  Fd woken_;
  AgentLink agent_;
  int64_t try_at_ = 0;
  int64_t heard_at_ = 0;  // from the agent
  std::map<Place, PairFrame> told_;
  std::map<Place, uint32_t> asked_;  // the priority that the agent wants
};

}  // namespace theseus::rdma
