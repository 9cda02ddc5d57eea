#include "base/collective_name.h"

#include <string>

namespace theseus {
namespace {

std::string folded_name(std::string_view name) {
  std::string folded;
  for (const char c : name) {
    if (c != '_' && c != '-') folded += c >= 'A' && c <= 'Z' ? static_cast<char>(c - 'A' + 'a') : c;
  }
  return folded;
}

}  // namespace

std::optional<Collective> collective_named(std::string_view name) {
  const std::string wanted = folded_name(name);
  for (int i = 0; i < kCollectives; ++i) {
    if (wanted == folded_name(name_of(static_cast<Collective>(i)))) return static_cast<Collective>(i);
  }
  return std::nullopt;
}

}  // namespace theseus
