#include "base/settings/nccl_values.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <cerrno>
#include <cstdlib>
#include <initializer_list>
#include <string_view>

#include "base/settings/values.h"

namespace theseus {
namespace {

using Meaning = Result<std::optional<std::string>>;

bool is_one_of(std::string_view text, std::initializer_list<std::string_view> words) {
  return std::ranges::count(words, text) > 0;
}

// NCCL reads the integer at the start, and ignores the rest. Only its newest releases know words, for a few settings.
Result<int64_t> leading_number(const std::string& name, const std::string& text) {
  const std::string word = lower_case(text);
  if (word == "auto" && is_one_of(name, {"NCCL_IB_GID_INDEX", "NCCL_IB_SL", "NCCL_IB_TC", "NCCL_IB_FIFO_TC"}))
    return -1;
  if (is_one_of(word, {"t", "true", "f", "false"}) &&
      is_one_of(name, {"NCCL_IB_ECE_ENABLE", "NCCL_IB_USE_INLINE", "NCCL_GDR_FLUSH_DISABLE"})) {
    return word[0] == 't' ? 1 : 0;
  }
  errno = 0;
  char* end = nullptr;
  const int64_t number = std::strtoll(text.c_str(), &end, 0);
  if (errno != 0 || end == text.c_str()) return Status::argument("not an integer");
  return number;
}

// Nothing: as if it were not set. The row's range then rejects what NCCL rejects.
std::optional<int64_t> effective_number(const std::string& name, int64_t number) {
  constexpr int64_t kUnset = -2, kMostChannels = 64;
  if (is_one_of(name, {"NCCL_P2P_DISABLE", "NCCL_SHM_DISABLE"})) return number == 1;
  if (name == "NCCL_IB_PCI_RELAXED_ORDERING") return number == 1 || number == 2 ? number : 0;
  if (name == "NCCL_IB_ADAPTIVE_ROUTING") return number == kUnset ? kUnset : int64_t{number != 0};
  if (name == "NCCL_IB_DATA_DIRECT") return std::clamp<int64_t>(number, 0, 2);
  if (name == "NCCL_COMM_BLOCKING" && number != 0 && number != 1) return std::nullopt;
  if (is_one_of(name, {"NCCL_IB_SL", "NCCL_IB_TC"}) && number == -1) return std::nullopt;
  const bool is_least = name.starts_with("NCCL_MIN_");
  if (!is_least && !name.starts_with("NCCL_MAX_")) return number;
  if (number == kUnset || (number <= 0 && name.ends_with("_CTAS"))) return std::nullopt;
  return std::clamp<int64_t>(number, is_least ? 0 : 1, kMostChannels);
}

// NCCL's kinds of path between those of PCI count as the next nearer one.
Meaning gdr_level(const std::string& text) {
  constexpr std::array kLevels{"LOC", "PIX", "PXB", "PHB", "SYS"};
  if (std::ranges::count(kLevels, text) > 0) return {text};
  if (is_one_of(text, {"NVL", "NVB", "C2C"})) return {std::string("LOC")};
  if (is_one_of(text, {"P2C", "PXN"})) return {std::string("PXB")};
  if (std::isdigit(static_cast<unsigned char>(text[0])) == 0) {
    return Status::argument("none of LOC, PIX, PXB, PHB, SYS");
  }
  return {std::string(kLevels[std::min<size_t>(std::strtoul(text.c_str(), nullptr, 0), kLevels.size() - 1)])};
}

// NCCL ignores what follows the port's digits, and takes a missing port for -1.
std::string root_address(const std::string& text) {
  const size_t colon = text.find(':', text.starts_with('[') ? text.find(']') : 0);
  if (colon == std::string::npos) return text.starts_with('[') ? text : text + ":65535";
  const long port = std::strtol(text.c_str() + colon + 1, nullptr, 10);
  return port <= 0 ? text : text.substr(0, colon + 1) + std::to_string(static_cast<uint16_t>(port));
}

}  // namespace

Meaning meaning_to_nccl(const std::string& name, const std::string& text, bool is_number) {
  const std::optional<std::string> unset;
  if (text.empty() || (name == "NCCL_SOCKET_IFNAME" && text.size() == 1)) return unset;
  if (is_number) {
    const Result<int64_t> number = leading_number(name, text);
    if (!number.ok()) return number.status();
    const std::optional<int64_t> effective = effective_number(name, *number);
    return effective.has_value() ? std::to_string(*effective) : unset;
  }
  if (name == "NCCL_NET_GDR_LEVEL") return gdr_level(text);
  if (name == "NCCL_COMM_ID") return {root_address(text)};
  if (name.ends_with("_FAMILY") && !is_one_of(text, {"AF_INET", "AF_INET6"})) {
    return Status::argument("neither AF_INET nor AF_INET6");
  }
  return {text};
}

}  // namespace theseus
