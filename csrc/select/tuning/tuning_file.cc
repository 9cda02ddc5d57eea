#include "select/tuning/tuning_file.h"

#include <algorithm>
#include <array>
#include <charconv>
#include <cmath>
#include <cstdio>
#include <optional>

#include "base/collective_name.h"
#include "compiler/algorithms/registry.h"
#include "context/digest.h"

namespace theseus {
namespace {

constexpr std::string_view kTuningMagic = "theseus-tuning";
constexpr std::string_view kTuningVersion = "1";

std::vector<std::string_view> tuning_fields(std::string_view line) {
  constexpr std::string_view kBlanks = " \t";
  line = line.substr(0, line.find('#'));
  std::vector<std::string_view> fields;
  for (size_t begin = line.find_first_not_of(kBlanks); begin != std::string_view::npos;) {
    const size_t end = line.find_first_of(kBlanks, begin);
    fields.push_back(line.substr(begin, end - begin));
    begin = line.find_first_not_of(kBlanks, end);
  }
  return fields;
}

std::optional<uint64_t> whole_number(std::string_view text) {
  uint64_t value = 0;
  const std::from_chars_result read = std::from_chars(text.data(), text.data() + text.size(), value);
  return read.ec == std::errc() && read.ptr == text.data() + text.size() ? std::optional(value) : std::nullopt;
}

Status bad_field(std::string_view field, const char* expected) {
  constexpr size_t kLongestQuote = 40;
  std::string quote(field.substr(0, kLongestQuote));
  std::ranges::replace_if(quote, [](char c) { return c < ' ' || c > '~'; }, '?');
  return Status::argument("'" + quote + "' is not " + expected);
}

Result<TunedChoice> parse_choice(const std::vector<std::string_view>& fields) {
  if (fields.size() != 5) return Status::argument("expected shape, collective, bytes, choice and nanoseconds");
  const std::optional<Collective> collective = collective_named(fields[1]);
  if (!collective.has_value()) return bad_field(fields[1], "a collective");
  const std::optional<uint64_t> bytes = whole_number(fields[2]);
  if (!bytes.has_value() || *bytes == 0) return bad_field(fields[2], "a number of bytes");
  const std::optional<Variant> variant = parse_variant(fields[3]);
  const BuiltIn* const algorithm = variant.has_value() ? find_built_in(variant->name) : nullptr;
  if (!variant.has_value() ||
      (*variant != real_nccl_variant() && (algorithm == nullptr || !algorithm->makes(*collective)))) {
    return bad_field(fields[3], "a built-in algorithm of this collective, such as ring or ring+hpds+32K");
  }
  const std::optional<uint64_t> ns = whole_number(fields[4]);
  if (!ns.has_value()) return bad_field(fields[4], "a number of nanoseconds");
  return TunedChoice{std::string(fields[0]), *collective, *bytes, *variant, static_cast<double>(*ns) * 1e-9};
}

Status check_tuning_header(const std::vector<std::string_view>& fields) {
  if (fields.size() != 2 || fields[0] != kTuningMagic) return Status::argument("this is not a tuning file");
  return fields[1] == kTuningVersion ? Status() : bad_field(fields[1], "a version that this release reads");
}

}  // namespace

std::string shape_name(const Topology& topology, std::string_view device, uint64_t slot_bytes) {
  const TopologySummary summary = summary_of(topology);
  Digest layout;
  layout.add(slot_bytes).add(static_cast<uint64_t>(summary.host_nics));
  // An order changes what some algorithms do.
  if (topology.fixed_order == FixedOrder::ByHost) layout.add(std::string_view("fixed order"));
  if (topology.fixed_order == FixedOrder::Tree) layout.add(std::string_view("tree order"));
  for (const std::vector<int>& ranks : ranks_by_host(topology)) {
    layout.add(uint64_t{ranks.size()});
    for (const int rank : ranks) layout.add(static_cast<uint64_t>(rank));
  }
  std::array<char, 9> digits{};
  (void)std::snprintf(digits.data(), digits.size(), "%08x", static_cast<uint32_t>(layout.value()));
  return std::to_string(summary.ranks) + "ranks-" + std::to_string(summary.hosts) + "hosts-" +
         std::to_string(summary.rails) + "rails-" + std::string(device) + "-" + digits.data();
}

std::string tuning_header() {
  return std::string(kTuningMagic) + " " + std::string(kTuningVersion) +
         "\n# shape collective bytes choice nanoseconds\n";
}

std::string tuning_line(const TunedChoice& choice) {
  return choice.shape + " " + name_of(choice.collective) + " " + std::to_string(choice.bytes) + " " +
         label_of(choice.variant) + " " + std::to_string(std::llround(choice.seconds * 1e9)) + "\n";
}

Result<std::vector<TunedChoice>> parse_tuning(std::string_view text) {
  constexpr std::string_view kByteOrderMark = "\xEF\xBB\xBF";
  if (text.starts_with(kByteOrderMark)) text.remove_prefix(kByteOrderMark.size());
  std::vector<TunedChoice> choices;
  bool has_header = false;
  for (int number = 1; !text.empty(); ++number) {
    const size_t end = std::min(text.find_first_of("\r\n"), text.size());
    const std::vector<std::string_view> fields = tuning_fields(text.substr(0, end));
    text.remove_prefix(end);
    text.remove_prefix(text.starts_with("\r\n") ? 2 : std::min<size_t>(1, text.size()));
    if (fields.empty()) continue;
    Status status;
    // Two writers that both found the file empty have each written a header.
    if (!has_header || fields[0] == kTuningMagic) {
      status = check_tuning_header(fields);
      has_header = true;
    } else if (Result<TunedChoice> choice = parse_choice(fields); choice.ok()) {
      choices.push_back(std::move(*choice));
    } else {
      status = choice.status();
    }
    if (!status.ok()) return Status::argument("line " + std::to_string(number) + ": " + status.message());
  }
  return choices;
}

}  // namespace theseus
