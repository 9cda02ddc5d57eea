// One way to run a collective that the tuner can try: a published schedule, or a built-in algorithm with a lowering and
// a piece size.
#pragma once

#include <compare>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace theseus {

// How an algorithm's transfers are given to thread blocks.
enum class Lowering : uint8_t {
  PerConnection,
  Hpds,          // connections inside a host share thread blocks
  HpdsFewest,    // all connections may share
  HpdsUnshared,  // none do
};

struct Variant {
  std::string name;  // of the algorithm or the schedule
  Lowering lowering = Lowering::PerConnection;
  uint32_t piece_bytes = 0;  // the longest message; 0: a slot
  bool published = false;
  uint64_t content = 0;  // tells published schedules apart that had the same name
  std::strong_ordering operator<=>(const Variant&) const = default;
};

// The real NCCL, as one more way to run a collective. It has no neighbours.
const Variant& real_nccl_variant();
// An uneven all-to-all with relays on it (select/balance/relay_program.h), which has none either.
const Variant& nccl_relay_variant();
// An uneven all-to-all on our kernels, without and with relays.
const Variant& direct_variant();
const Variant& relay_variant();
// Whether it follows the speeds of the NICs by itself.
inline bool is_balanced(const Variant& variant) {
  return variant == nccl_relay_variant() || variant == relay_variant();
}
// How the names of the healer's schedules begin.
inline constexpr std::string_view kHealerPrefix = "heal.";

// "ring", "ring+hpds", "ring+hpds-fewest+32K". A published schedule has only its name.
std::string label_of(const Variant& variant);
// The inverse, for a built-in algorithm. Does not check the algorithm's name.
std::optional<Variant> parse_variant(std::string_view label);

// What the tuner may change about a built-in algorithm.
struct SearchSpace {
  std::vector<Lowering> lowerings;
  std::vector<uint32_t> piece_bytes;

  bool contains(const Variant& variant) const;
  // The variants that differ from `variant` in one respect.
  std::vector<Variant> neighbours_of(const Variant& variant) const;
};

// For requests of `bytes`. `slot_bytes`: 0 where the engine cannot shorten its pieces.
SearchSpace search_space(int ranks, int hosts, uint64_t bytes, uint64_t slot_bytes);

}  // namespace theseus
