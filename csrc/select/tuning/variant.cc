#include "select/tuning/variant.h"

#include <algorithm>
#include <array>
#include <charconv>

namespace theseus {
namespace {

constexpr std::array<std::string_view, 4> kLoweringSuffixes = {"", "+hpds", "+hpds-fewest", "+hpds-unshared"};
constexpr uint32_t kPieceUnit = 1024;
constexpr uint32_t kShortestTunedPiece = 8 * kPieceUnit;
// HPDS packs the transfers of all ranks, and a trial compiles on the request's thread.
constexpr int kMostRanksForHpds = 64;

}  // namespace

const Variant& real_nccl_variant() {
  static const Variant& variant = *new Variant{.name = "nccl"};
  return variant;
}

const Variant& nccl_relay_variant() {
  static const Variant& variant = *new Variant{.name = "nccl-relay"};
  return variant;
}

const Variant& direct_variant() {
  static const Variant& variant = *new Variant{.name = "direct"};
  return variant;
}

const Variant& relay_variant() {
  static const Variant& variant = *new Variant{.name = "relay"};
  return variant;
}

std::string label_of(const Variant& variant) {
  std::string label = variant.name;
  label += kLoweringSuffixes.at(static_cast<size_t>(variant.lowering));
  if (variant.piece_bytes != 0) label += "+" + std::to_string(variant.piece_bytes / kPieceUnit) + "K";
  return label;
}

std::optional<Variant> parse_variant(std::string_view label) {
  Variant variant{.name = std::string(label.substr(0, label.find('+')))};
  if (const size_t last = label.rfind('+'); last != std::string_view::npos) {
    uint16_t units = 0;
    (void)std::from_chars(label.data() + last + 1, label.data() + label.size(), units);
    variant.piece_bytes = units * kPieceUnit;
  }
  for (size_t lowering = 0; lowering < kLoweringSuffixes.size(); ++lowering) {
    variant.lowering = static_cast<Lowering>(lowering);
    if (!variant.name.empty() && label_of(variant) == label) return variant;
  }
  return std::nullopt;
}

bool SearchSpace::contains(const Variant& variant) const {
  return std::ranges::count(lowerings, variant.lowering) > 0 &&
         std::ranges::count(piece_bytes, variant.piece_bytes) > 0;
}

std::vector<Variant> SearchSpace::neighbours_of(const Variant& variant) const {
  std::vector<Variant> found;
  if (variant.published || variant == real_nccl_variant() || is_balanced(variant)) return found;
  for (const uint32_t piece : piece_bytes) {
    if (piece != variant.piece_bytes) found.push_back({variant.name, variant.lowering, piece});
  }
  for (const Lowering lowering : lowerings) {
    if (lowering != variant.lowering) found.push_back({variant.name, lowering, variant.piece_bytes});
  }
  return found;
}

SearchSpace search_space(int ranks, int hosts, uint64_t bytes, uint64_t slot_bytes) {
  SearchSpace space{{Lowering::PerConnection}, {0}};
  if (ranks <= kMostRanksForHpds) {
    space.lowerings.insert(space.lowerings.end(), {Lowering::Hpds, Lowering::HpdsUnshared});
    if (hosts > 1) space.lowerings.push_back(Lowering::HpdsFewest);
  }
  for (const uint64_t divisor : {4, 16}) {
    const auto piece = static_cast<uint32_t>(slot_bytes / divisor / kPieceUnit * kPieceUnit);
    if (piece >= kShortestTunedPiece && piece < bytes) space.piece_bytes.push_back(piece);
  }
  return space;
}

}  // namespace theseus
