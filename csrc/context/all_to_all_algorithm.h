// The algorithms of the uneven all-to-all. Its counts are known only at the call, so they are no compiled plans.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string_view>

namespace theseus {

enum class AllToAllAlgorithm : uint8_t {
  Auto,    // Relay between the hosts whose traffic is skewed, Direct between the others
  Direct,  // every message goes from its sender's NICs to its receiver's
  Relay,   // the ranks of a host forward for each other, so that its NICs are loaded in proportion to their speeds
};

inline constexpr std::array<std::string_view, 3> kAllToAllAlgorithms{"auto", "direct", "relay"};

constexpr std::string_view name_of(AllToAllAlgorithm algorithm) {
  return kAllToAllAlgorithms[static_cast<size_t>(algorithm)];
}

constexpr std::optional<AllToAllAlgorithm> all_to_all_algorithm_named(std::string_view name) {
  for (size_t i = 0; i < kAllToAllAlgorithms.size(); ++i) {
    if (kAllToAllAlgorithms[i] == name) return static_cast<AllToAllAlgorithm>(i);
  }
  return std::nullopt;
}

}  // namespace theseus
