// What the ranks of a communicator make of their settings, which may differ, as between a trainer and a server. A rank
// that has set nothing accepts what the others ask for. Only calls for which two wishes exclude each other fail. Pure.
#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "base/result.h"
#include "base/types.h"
#include "select/forced.h"
#include "transport/peer.h"

namespace theseus {

struct AgreedSettings {
  // `wanted`: by rank. `is_torch_group`: NCCL_ALGO is meant for the program's other groups, so it fails nothing.
  static AgreedSettings of(std::span<const WantedSettings> wanted, bool is_torch_group);

  bool is_deterministic() const { return forced.fixed_order != FixedOrder::None; }
  // InvalidUsage if the ranks disagree on such a call.
  Status check(Collective collective, DataType type, RedOp op) const;

  Forced forced;
  std::string algo;  // "NCCL_ALGO=ring", of the first rank that has one; for messages
  std::string scheduling = "auto";
  uint32_t fallback = 0;
  bool tunes = false;
  std::array<std::string, kCollectives> algo_conflicts;  // empty: none
  std::string order_conflict;
  std::vector<std::string> warnings;
};

}  // namespace theseus
