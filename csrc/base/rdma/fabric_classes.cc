#include "base/rdma/fabric_classes.h"

#include <algorithm>
#include <atomic>
#include <charconv>
#include <sstream>

#include "base/env.h"
#include "base/notice.h"
#include "base/settings/file.h"

namespace theseus {
namespace {

constexpr int kTopSelector = 5;
constexpr int kEcnMask = 3;

std::optional<uint8_t> number_up_to(const std::string& padded, unsigned most) {
  const std::string text = trimmed(padded);
  unsigned value = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  if (error != std::errc() || end != text.data() + text.size() || value > most) return std::nullopt;
  return static_cast<uint8_t>(value);
}

}  // namespace

Result<FabricClasses> FabricClasses::parse(const std::string& text) {
  FabricClasses table;
  std::istringstream entries(unquoted(trimmed(text)));
  for (std::string entry; std::getline(entries, entry, ',');) {
    const size_t colon = entry.find(':');
    const bool has_level = colon != std::string::npos;
    const std::optional<uint8_t> traffic_class = number_up_to(entry.substr(0, colon), 255);
    const std::optional<uint8_t> level = has_level ? number_up_to(entry.substr(colon + 1), 15) : std::nullopt;
    if (!traffic_class.has_value() || level.has_value() != has_level) {
      return Status::argument("'" + entry + "' is not TC or TC:SL, with TC from 0 to 255 and SL from 0 to 15");
    }
    table.entries_.push_back({*traffic_class, level});
  }
  if (table.count() == 1 || table.count() > kTopSelector + 1) {
    return Status::argument("it must name 2 to 6 classes, lowest priority first");
  }
  return table;
}

FabricClasses FabricClasses::parse_or_warn(const std::string& text) {
  const Result<FabricClasses> table = parse(text);
  if (table.ok()) return *table;
  warn_user("THESEUS_IB_CLASSES=" + text + " is ignored: " + table.status().message());
  return {};
}

FabricClass FabricClasses::of(uint8_t dscp, FabricClass own) const {
  if (entries_.empty()) {
    static std::atomic<bool> told{false};
    if (!told.load(std::memory_order_relaxed) && !told.exchange(true)) {
      warn_user(
          "priorities do not reach the RDMA fabric, because only its operator knows which classes are lossless: "
          "list them in THESEUS_IB_CLASSES, lowest priority first");
    }
    return own;
  }
  const int selector = std::min(dscp / 8, kTopSelector);
  const Entry& entry =
      entries_[static_cast<size_t>((2 * selector * (count() - 1) + kTopSelector) / (2 * kTopSelector))];
  const int ecn = (entry.traffic_class & kEcnMask) == 0 ? own.traffic_class & kEcnMask : 0;
  return {static_cast<uint8_t>(entry.traffic_class | ecn), entry.service_level.value_or(own.service_level)};
}

const FabricClasses& fabric_classes() {
  static const auto& table = *new FabricClasses(FabricClasses::parse_or_warn(settings::ib_classes()));
  return table;
}

}  // namespace theseus
