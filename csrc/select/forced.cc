#include "select/forced.h"

#include <algorithm>
#include <cctype>

#include "base/collective_name.h"
#include "compiler/algorithms/registry.h"
#include "context/all_to_all_algorithm.h"
#include "schedule/places.h"

namespace theseus {
namespace {

// NCCL ignores an algorithm that the hardware lacks, and keeps the rest of the list.
constexpr std::array kOnlyInNccl{"collnet", "collnetchain", "collnetdirect", "nvls", "nvlstree", "pat"};
// Of the uneven all-to-all alone, so not in the compiler's table.
constexpr std::string_view kRelay = name_of(AllToAllAlgorithm::Relay);

std::string lowered(const std::string& text) {
  std::string result;
  for (const char c : text) {
    if (!std::isspace(static_cast<unsigned char>(c))) {
      result += static_cast<char>(std::tolower(static_cast<unsigned char>(c)));
    }
  }
  return result;
}

std::vector<std::string> split(const std::string& text, char separator) {
  std::vector<std::string> parts;
  size_t begin = 0;
  for (size_t end; (end = text.find(separator, begin)) != std::string::npos; begin = end + 1) {
    parts.push_back(text.substr(begin, end - begin));
  }
  parts.push_back(text.substr(begin));
  return parts;
}

Result<Collective> parse_collective(const std::string& name) {
  std::string known;
  for (int i = 0; i < kCollectives; ++i) {
    const auto collective = static_cast<Collective>(i);
    if (!has_plans(collective) && collective != Collective::AllToAllV) continue;
    if (collective_named(name) == collective) return collective;
    known += (known.empty() ? "" : ", ") + std::string(name_of(collective));
  }
  return Status::argument("THESEUS_ALGO: '" + name + "' is not a collective; there are: " + known);
}

Result<Forced::List> parse_list(std::string text) {
  Forced::List list;
  list.is_set = true;
  if (!text.empty() && text[0] == '^') {
    list.excludes = true;
    text.erase(0, 1);
  }
  for (const std::string& name : split(text, ',')) {
    if (find_built_in(name) == nullptr && name != kRelay && std::ranges::count(kOnlyInNccl, name) == 0) {
      std::string known;
      for (const BuiltIn& entry : built_ins()) known += std::string(entry.name) + ", ";
      known += kRelay;
      return Status::argument("THESEUS_ALGO: there is no algorithm '" + name + "'; there are: " + known);
    }
    list.names.push_back(name);
  }
  return list;
}

}  // namespace

bool Forced::allows(Collective collective, const std::string& algorithm) const {
  const List& list = lists[static_cast<size_t>(collective)];
  if (!list.is_set) return true;
  const bool named = std::find(list.names.begin(), list.names.end(), algorithm) != list.names.end();
  return named != list.excludes;
}

std::vector<std::string> Forced::allowed(Collective collective) const {
  std::vector<std::string> names;
  if (collective == Collective::AllToAllV)
    names = {std::string(name_of(AllToAllAlgorithm::Direct)), std::string(kRelay)};
  for (const BuiltIn& entry : built_ins()) {
    if (has_plans(collective) && entry.makes(collective)) names.emplace_back(entry.name);
  }
  std::erase_if(names, [&](const std::string& name) { return !allows(collective, name); });
  return names;
}

Result<Forced> parse_algo(const std::string& value) {
  Forced forced;
  const std::string text = lowered(value);
  if (text.empty()) return forced;
  bool is_first = true;
  for (const std::string& group : split(text, ';')) {
    const size_t colon = group.find(':');
    if (colon == std::string::npos) {
      if (!is_first) {
        return Status::argument("THESEUS_ALGO: '" + group +
                                "' must name its collective, as in 'AllReduce:ring'; "
                                "only the first group holds for all");
      }
      auto list = parse_list(group);
      if (!list.ok()) return list.status();
      forced.lists.fill(*list);
    } else {
      auto collective = parse_collective(group.substr(0, colon));
      if (!collective.ok()) return collective.status();
      auto list = parse_list(group.substr(colon + 1));
      if (!list.ok()) return list.status();
      forced.lists[static_cast<size_t>(*collective)] = *list;
    }
    is_first = false;
  }
  return forced;
}

}  // namespace theseus
