#include "compiler/algorithms/multilevel/arguments.h"

#include <charconv>
#include <string>

namespace theseus {
namespace {

// Removes and returns the text before the first `separator`, or all of it.
std::string_view take_until(std::string_view& text, char separator) {
  const std::string_view taken = text.substr(0, text.find(separator));
  text.remove_prefix(std::min(text.size(), taken.size() + 1));
  return taken;
}

template <class T>
bool read_number(std::string_view text, T& value, int base = 10) {
  const auto [end, error] = std::from_chars(text.begin(), text.end(), value, base);
  return error == std::errc() && end == text.end();
}

Status invalid_field(std::string_view field, const std::string& expected) {
  return Status::argument("multilevel: invalid '" + std::string(field.substr(0, 40)) + "': expected " + expected);
}

Status read_slow(std::string_view list, std::map<NicId, int>& slow) {
  while (!list.empty()) {
    const std::string_view entry = take_until(list, ',');
    std::string_view rest = entry;
    NicId nic = 0;
    int percent = 0;
    if (!read_number(take_until(rest, ':'), nic, 16) || !read_number(rest, percent) || percent < 0 || percent > 99 ||
        !slow.emplace(nic, percent).second) {
      return invalid_field(entry, "each NIC once, with a percentage below 100, e.g. c2a1d4e5b677:50");
    }
  }
  return {};
}

}  // namespace

Result<MultilevelArguments> parse_multilevel(std::string_view text) {
  MultilevelArguments arguments;
  while (!text.empty()) {
    const std::string_view field = take_until(text, ';');
    std::string_view value = field;
    const std::string_view name = take_until(value, '=');
    int& number = name == "chunks" ? arguments.chunks : arguments.finest;
    if (name == "slow") {
      THESEUS_TRY(read_slow(value, arguments.slow));
    } else if (name != "chunks" && name != "finest") {
      return invalid_field(field, "chunks=..., finest=... or slow=...");
    } else if (!read_number(value, number) || number < 1 || number > MultilevelArguments::kMaxChunks) {
      return invalid_field(field, "a number from 1 to " + std::to_string(MultilevelArguments::kMaxChunks));
    }
  }
  return arguments;
}

}  // namespace theseus
