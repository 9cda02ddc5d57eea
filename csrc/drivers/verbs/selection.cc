#include "drivers/verbs/selection.h"

#include <arpa/inet.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <filesystem>

namespace theseus::verbs {
namespace {

constexpr Gid kMappedIpv4 = {0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff};
constexpr size_t kMappedPrefixBytes = 12;

bool is_ipv4(const Gid& gid) { return std::equal(gid.begin(), gid.begin() + kMappedPrefixBytes, kMappedIpv4.begin()); }
bool is_link_local(const Gid& gid) { return gid[0] == 0xfe && (gid[1] & 0xc0) == 0x80; }

// Removes the text before the first `separator`, and that, and returns the former.
std::string take_field(std::string_view& text, char separator) {
  const std::string_view field = text.substr(0, text.find(separator));
  text.remove_prefix(std::min(field.size() + 1, text.size()));
  return std::string(field);
}

long leading_decimal(const std::string& text) { return std::strtol(text.c_str(), nullptr, 10); }

struct Subnet {
  Gid base = {};
  size_t bits = 0;

  bool contains(const Gid& gid) const {
    for (size_t bit = 0; bit < bits; ++bit) {
      if (((gid[bit / 8] ^ base[bit / 8]) & (0x80 >> bit % 8)) != 0) return false;
    }
    return true;
  }
};

// NCCL ignores a range that is malformed or of the other family.
Subnet subnet_of(const GidRules& rules) {
  std::string_view rest = rules.range;
  const std::string address = take_field(rest, '/');
  const bool wants_ipv4 = rules.family == "AF_INET";
  const size_t skipped = wants_ipv4 ? kMappedPrefixBytes : 0;
  const long bits = leading_decimal(std::string(rest));
  Subnet subnet{kMappedIpv4, 8 * skipped + static_cast<size_t>(bits)};
  const bool is_valid = bits > 0 && subnet.bits <= 8 * sizeof(Gid) &&
                        inet_pton(wants_ipv4 ? AF_INET : AF_INET6, address.c_str(), &subnet.base[skipped]) == 1;
  return is_valid ? subnet : Subnet();
}

}  // namespace

bool selects_port(std::string_view list, std::string_view device, int port) {
  const bool excludes = list.starts_with('^');
  list.remove_prefix(excludes ? 1 : 0);
  const bool exact = list.starts_with('=');
  list.remove_prefix(exact ? 1 : 0);
  bool has_entries = false;
  while (!list.empty()) {
    const std::string entry = take_field(list, ',');
    std::string_view fields = entry;
    const std::string name = take_field(fields, ':'), number = take_field(fields, ':');
    has_entries |= !name.empty();
    const bool named = !name.empty() && (exact ? device == name : device.starts_with(name));
    const long wanted = number.empty() ? -1 : leading_decimal(number);
    if (named && (wanted == -1 || wanted == port)) return !excludes;
  }
  return has_entries == excludes;  // as in NCCL, an empty list names all ports
}

Result<GidEntry> choose_gid(std::span<const GidEntry> table, const GidRules& rules, std::span<const GidEntry> earlier) {
  if (rules.index >= 0) {
    const auto found = std::ranges::find(table, rules.index, &GidEntry::index);
    for (const GidEntry& used : earlier) {
      if (found != table.end() && found->same_but_for_index(used)) break;
      // From the end: where versions are unknown, an address is listed for v1 and then for v2.
      const auto moved = std::find_if(table.rbegin(), table.rend(),
                                      [&used](const GidEntry& entry) { return entry.same_but_for_index(used); });
      if (moved != table.rend()) return *moved;
    }
    if (found != table.end()) return *found;
    return Status::system("it has no GID " + std::to_string(rules.index) + ": unset NCCL_IB_GID_INDEX");
  }
  const Subnet subnet = subnet_of(rules);
  const auto rank = [&rules](const GidEntry& entry) {
    return std::tuple(is_link_local(entry.gid), is_ipv4(entry.gid) != (rules.family == "AF_INET"),
                      entry.roce_version == 0);
  };
  std::optional<GidEntry> best;
  for (const GidEntry& entry : table) {
    const bool fits =
        (entry.roce_version == 0 || entry.roce_version == rules.roce_version) && subnet.contains(entry.gid);
    if (fits && (!best || rank(entry) < rank(*best))) best = entry;
  }
  if (best) return *best;
  return Status::system("it has no GID for RoCE v" + std::to_string(rules.roce_version) +
                        (rules.range.empty() ? "" : " in NCCL_IB_ADDR_RANGE=" + rules.range) +
                        ": give its network interface an address, or set NCCL_IB_GID_INDEX");
}

// A path names the root complex and then every bridge. A switch is two of them: its upstream and a downstream port.
PciDistance pci_distance(const PciPlace& a, const PciPlace& b) {
  if (a.path.empty() || b.path.empty()) return PciDistance::Sys;
  const std::filesystem::path first(a.path), second(b.path);
  const auto [rest_a, rest_b] = std::ranges::mismatch(first, second);
  const auto is_device = [](const std::filesystem::path& part) { return std::ranges::count(part.native(), ':') == 2; };
  if (rest_a != first.begin() && is_device(*std::prev(rest_a))) {
    const auto longer = std::max(std::distance(rest_a, first.end()), std::distance(rest_b, second.end()));
    return longer <= 2 ? PciDistance::Pix : PciDistance::Pxb;
  }
  return a.numa_node == b.numa_node ? PciDistance::Phb : PciDistance::Sys;
}

std::string_view name_of(PciDistance distance) {
  constexpr std::array kNames = {"LOC", "PIX", "PXB", "PHB", "SYS"};
  return kNames.at(static_cast<size_t>(distance));
}

Result<PciDistance> parse_pci_distance(std::string_view text) {
  for (int level = 0; level <= static_cast<int>(PciDistance::Sys); ++level) {
    if (text == name_of(static_cast<PciDistance>(level))) return static_cast<PciDistance>(level);
  }
  return Status::argument("NCCL_NET_GDR_LEVEL='" + std::string(text) + "' is none of LOC, PIX, PXB, PHB and SYS");
}

std::string text_of(const Gid& gid) {
  char text[INET6_ADDRSTRLEN] = {};
  const bool short_form = is_ipv4(gid);
  inet_ntop(short_form ? AF_INET : AF_INET6, &gid[short_form ? kMappedPrefixBytes : 0], text, sizeof text);
  return text;
}

}  // namespace theseus::verbs
