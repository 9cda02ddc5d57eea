#include "base/settings/table.h"

#include <unistd.h>

#include <algorithm>
#include <charconv>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <numeric>
#include <optional>
#include <set>
#include <utility>

#include "base/settings/nccl_values.h"

namespace theseus {
namespace {

enum class Kind : uint8_t { Int, Seconds, Bool, Size, Rate, String, Path };

struct Row {
  const char* name;
  const char* aliases;
  Kind kind;
  const char* default_text;
  double minimum;
  double maximum;
  const char* documentation;
};

using Value = SettingsTable::Value;
using enum SettingsTable::Index;

constexpr double kNoLimit = 9.2e18;
const Row kRows[kSettings] = {
#define SETTING_INT(id, name, aliases, value, low, high, doc) {name, aliases, Kind::Int, #value, low, high, doc},
#define SETTING_SECONDS(id, name, aliases, value, low, high, doc) \
  {name, aliases, Kind::Seconds, #value, low, high, doc},
#define SETTING_BOOL(id, name, aliases, value, doc) {name, aliases, Kind::Bool, (value) ? "1" : "0", 0, 1, doc},
#define SETTING_SIZE(id, name, aliases, value, low, high, doc) {name, aliases, Kind::Size, #value, low, high, doc},
#define SETTING_RATE(id, name, aliases, doc) {name, aliases, Kind::Rate, "0", 0, kNoLimit, doc},
#define SETTING_STRING(id, name, aliases, value, doc) {name, aliases, Kind::String, value, 0, 0, doc},
#define SETTING_PATH(id, name, aliases, value, doc) {name, aliases, Kind::Path, value, 0, 0, doc},
#include "base/env.def"
};

const int kPerCommunicator[] = {
#define PER_COMMUNICATOR(identifier) k_##identifier,
#include "base/env.def"
};

const int kStrict[] = {
#define STRICT(identifier) k_##identifier,
#include "base/env.def"
};

bool is_text(const Row& row) { return row.kind == Kind::String || row.kind == Kind::Path; }

struct Words {
  int index;
  const char* choices;
  const char* on;
  const char* off;
};

const Words kWords[] = {
#define WORDS(identifier, choices, on, off) {k_##identifier, choices, on, off},
#include "base/env.def"
};

// Variables of the build, tests and benchmarks: not settings, but no reason for a warning.
const char* const kToolVariables[] = {
#define TOOL_VARIABLE(name, doc) name,
#include "base/env.def"
};

bool belongs_to_tool(std::string_view name) {
  for (const std::string_view known : kToolVariables) {
    if (known.ends_with('*') ? name.starts_with(known.substr(0, known.size() - 1)) : name == known) return true;
  }
  return false;
}

// No shell has expanded a value from a file or a pod's manifest.
Status normalize_path(std::string& text) {
  text = unquoted(text);
  if (parse_switch(text).has_value()) return Status::argument("a switch, not a path (./" + text + " would be one)");
  const char* const home = std::getenv("HOME");
  if (home != nullptr && (text == "~" || text.starts_with("~/"))) text.replace(0, 1, home);
  return {};
}

// Gives the text of a string the one spelling that its readers compare with.
Status normalize_words(int index, std::string& text) {
  const auto* words =
      std::find_if(std::begin(kWords), std::end(kWords), [index](const Words& each) { return each.index == index; });
  const bool has_words = words != std::end(kWords);
  if (const std::optional<bool> on = parse_switch(text); on.has_value() && has_words) {
    if (const char* meant = *on ? words->on : words->off; meant != nullptr) {
      text = meant;
      return {};
    }
  }
  if (kRows[index].kind == Kind::Path) return normalize_path(text);
  if (!has_words || *words->choices == '\0') return {};
  // A switch with further words takes any integer, as other switches do.
  if (const auto on = parse_bool(unquoted(text)); on.ok() && std::string_view(words->choices).starts_with("0, 1")) {
    text = std::to_string(on.value());
    return {};
  }
  const auto folded = [](const std::string& word) {
    std::string small = lower_case(word);
    std::ranges::replace(small, '_', '-');
    return ", " + small + ",";
  };
  const std::string given = text.empty() ? kRows[index].default_text : unquoted(text);
  const size_t at = folded(words->choices).find(folded(given));
  if (at != std::string::npos && given.find(',') == std::string::npos) {
    text.assign(words->choices + at, given.size());
    return {};
  }
  return Status::argument(std::string("none of ") + words->choices);
}

Status parse_number(const Row& row, const std::string& text, Value& value) {
  if (row.kind == Kind::Seconds || row.kind == Kind::Rate) {
    const Result<double> real = row.kind == Kind::Seconds ? parse_seconds(text) : parse_rate(text);
    if (!real.ok()) return real.status();
    value.real = *real;
    if (row.kind == Kind::Rate) return {};
    // A join without a limit gets the longest time. Failover and an orderly end need the heartbeats' limit.
    if (value.real > row.maximum || (value.real == 0 && &row == &kRows[k_init_timeout])) value.real = row.maximum;
    char seconds[32];
    value.text.assign(seconds, std::to_chars(seconds, std::end(seconds), value.real).ptr);  // Python reads it
    return {};
  }
  const Result<int64_t> integer = row.kind == Kind::Int    ? parse_integer(text)
                                  : row.kind == Kind::Bool ? parse_bool(text)
                                                           : parse_size(text);
  if (!integer.ok()) return integer.status();
  value.integer = *integer;
  value.real = static_cast<double>(*integer);
  return {};
}

// Completes a value from its text, or returns why that is invalid.
Status parse_value(int index, Value& value) {
  const Row& row = kRows[index];
  if (is_text(row)) return normalize_words(index, value.text);
  // docker's --env-file leaves quotes.
  THESEUS_TRY(parse_number(row, parse_switch(value.text) == false ? "0" : unquoted(value.text), value));
  if (value.real >= row.minimum && value.real <= row.maximum) return {};
  char range[80];
  std::snprintf(range, sizeof range, "not between %.15g and %.15g", row.minimum, row.maximum);
  return Status::argument(range);
}

struct Found {
  std::string name;
  std::string text;
  const char* source;
  bool negated;
};

std::optional<Found> find_name(const std::string& name, const SettingsFileValues& files) {
  const bool negated = name[0] == '!';
  const std::string plain = negated ? name.substr(1) : name;
  if (const char* text = std::getenv(plain.c_str())) return Found{plain, text, "environment", negated};
  if (const auto found = files.find(plain); found != files.end()) return Found{plain, found->second, "file", negated};
  return std::nullopt;
}

// The setting's own name, then its aliases.
std::vector<std::string> names_of(const Row& row) {
  std::vector<std::string> names{row.name};
  for (std::string_view rest = row.aliases; !rest.empty();) {
    const std::string_view alias = rest.substr(0, rest.find(' '));
    if (!alias.empty()) names.emplace_back(alias);
    rest.remove_prefix(std::min(rest.size(), alias.size() + 1));
  }
  return names;
}

std::optional<Found> find(const Row& row, const SettingsFileValues& files, const SettingOptions& options) {
  if (const auto option = options.find(row.name); option != options.end())
    return Found{row.name, trimmed(option->second), "option", false};
  for (const std::string& name : names_of(row)) {
    // An empty string counts as unset, except for strings, where it is a value.
    auto found = find_name(name, files);
    if (found && !name.starts_with("NCCL_")) found->text = trimmed(found->text);
    if (found && (is_text(row) || !found->text.empty())) return found;
  }
  return std::nullopt;
}

void refuse(SettingsTable& table, const std::string& problem) {
  table.warnings.push_back(problem);
  if (table.status.ok()) table.status = Status::argument(problem);
}

// Nothing if the value stands for the default.
Result<std::optional<Value>> value_of(int index, const Found& found) {
  const Row& row = kRows[index];
  Value given{found.text, found.name, found.source};
  if (found.name.starts_with("NCCL_")) {
    const Result<std::optional<std::string>> meant = meaning_to_nccl(found.name, found.text, !is_text(row));
    if (!meant.ok()) return meant.status();
    if (!meant->has_value()) return std::optional<Value>();
    given.text = meant->value_or("");
  }
  THESEUS_TRY(parse_value(index, given));
  if (found.negated) given.integer = given.integer == 0 ? 1 : 0;
  if (row.kind == Kind::Bool || row.kind == Kind::Int) given.text = std::to_string(given.integer);  // Python reads it
  return std::optional(given);
}

Value read_setting(int index, const SettingOptions& options, SettingsTable& table) {
  const Row& row = kRows[index];
  if (const std::optional<Found> found = find(row, table.files, options)) {
    const Result<std::optional<Value>> given = value_of(index, *found);
    if (given.ok() && given->has_value()) return given->value_or(Value());
    const std::string problem = found->name + "=" + found->text + " is " + given.status().message();
    if (!given.ok() && std::ranges::count(kStrict, index) > 0) {
      refuse(table, problem + "; correct it or unset it");
    } else if (!given.ok()) {
      table.warnings.push_back(problem + (found->name.starts_with("NCCL_")
                                              ? "; it is ignored"
                                              : std::string("; using ") + row.name + "=" + row.default_text));
    }
  }
  Value value{row.default_text, ""};
  if (!is_text(row)) static_cast<void>(parse_value(index, value));
  return value;
}

size_t edit_distance(const std::string& from, const std::string& to) {
  std::vector<size_t> costs(to.size() + 1);
  std::iota(costs.begin(), costs.end(), 0);
  for (const char letter : from) {
    size_t diagonal = costs[0]++;
    for (size_t i = 0; i < to.size(); ++i) {
      diagonal =
          std::exchange(costs[i + 1], std::min({costs[i] + 1, costs[i + 1] + 1, diagonal + (letter == to[i] ? 0 : 1)}));
    }
  }
  return costs.back();
}

// The STRICT setting that is not set, and that an unknown name in lower case was probably meant for; or null.
const char* meant_by(const std::string& name, const SettingsTable& table) {
  constexpr size_t kMostTypos = 2;
  for (const int index : kStrict) {
    const bool is_alike = edit_distance(name, lower_case(kRows[index].name)) <= kMostTypos ||
                          (index == k_join_secret && (name == "theseus_secret" || name == "theseus_join_key"));
    if (is_alike && table.values[index].given_as.empty()) return kRows[index].name;
  }
  return nullptr;
}

void check_names_of(SettingsTable& table) {
  std::set<std::string> names;
  for (const auto& [name, text] : table.files) names.insert(name);
  for (char** variable = environ; variable != nullptr && *variable != nullptr; ++variable) {
    names.emplace(*variable, std::strcspn(*variable, "="));
  }
  for (const Row& row : kRows) {
    for (const std::string& name : names_of(row)) names.erase(name);
  }
  for (const std::string& name : names) {
    const std::string small = lower_case(name);
    if (!small.starts_with("th") || belongs_to_tool(name)) continue;
    if (const char* const meant = meant_by(small, table); meant != nullptr) {
      refuse(table, name + " is not a setting of Theseus; write " + meant + ", or unset it");
    } else if (small.starts_with("theseus_")) {
      table.warnings.push_back(name + " is not a setting of Theseus and has no effect ('theseus env' lists them all)");
    }
  }
  for (const int index : kStrict) {
    const std::string name = kRows[index].name;
    const auto has_name = [&](const std::string& line) { return line.find(name) != std::string::npos; };
    if (table.values[index].given_as.empty() && std::ranges::any_of(table.ignored_lines, has_name)) {
      refuse(table, "the line with " + name + " in the settings file is not NAME=value; correct it or remove it");
    }
  }
}

bool is_inherited(int index, const Value& parents, const Value& own) {
  return index == k_join_secret || own.given_as.empty() || (parents.source == "option" && own.source != "option");
}

}  // namespace

SettingsTable SettingsTable::read() {
  SettingsTable table;
  table.files = read_settings_files(table.warnings, &table.ignored_lines);
  for (int i = 0; i < kSettings; ++i) table.values[i] = read_setting(i, {}, table);
  table.check_names();
  return table;
}

SettingsTable SettingsTable::renewed(const SettingOptions& options, const SettingsTable* parent) const {
  SettingsTable table{values, files, ignored_lines, {}, {}};
  for (int i = 0; i < kSettings; ++i) {
    const Value now = read_setting(i, options, table);
    // A program may remove the secret from its environment, to hide it from its children.
    if (i == k_join_secret && now.given_as.empty() && parent == nullptr) continue;
    const std::string& name = now.given_as.empty() ? values[i].given_as : now.given_as;
    if (std::ranges::count(kPerCommunicator, i) > 0) {
      table.values[i] = parent != nullptr && is_inherited(i, parent->values[i], now) ? parent->values[i] : now;
    } else if (now.text != values[i].text && name.starts_with("THESEUS_") && i != k_default_agent) {
      // NCCL's variables may be meant for the real NCCL.
      table.warnings.push_back(name +
                               " has changed, but this process keeps the value that it had at its first "
                               "communicator; restart it to use the new one");
    }
  }
  return table;
}

SettingsTable SettingsTable::with_present(std::span<const Index> rows) const {
  SettingsTable table = *this;
  for (const Index row : rows) table.values[row] = read_setting(row, {}, table);
  return table;
}

std::vector<std::string> SettingsTable::changed() const {
  SettingsTable scratch{{}, files, {}, {}, {}};
  std::vector<std::string> names;
  for (int i = 0; i < kSettings; ++i) {
    if (read_setting(i, {}, scratch).text != values[i].text) names.emplace_back(kRows[i].name);
  }
  return names;
}

void SettingsTable::check_names() { check_names_of(*this); }

Status SettingsTable::check(const SettingOptions& options) {
  std::string known;
  SettingOptions unknown = options;
  for (const int index : kPerCommunicator) {
    if (index == k_replace_gloo) continue;  // it decides whether the library is loaded at all
    known.append(known.empty() ? "" : ", ").append(kRows[index].name);
    const auto option = unknown.extract(kRows[index].name);
    if (option.empty()) continue;
    Value value{trimmed(option.mapped()), ""};
    const Status status = parse_value(index, value);
    if (!status.ok()) return Status::argument(option.key() + "=" + option.mapped() + " is " + status.message());
  }
  if (unknown.empty()) return {};
  return Status::argument(unknown.begin()->first + " is not a setting of a communicator; these are " + known);
}

std::vector<SettingDescription> SettingsTable::describe() const {
  std::vector<SettingDescription> all;
  for (int i = 0; i < kSettings; ++i) {
    const Value& value = values[i];
    const bool hidden = std::strstr(kRows[i].name, "SECRET") != nullptr && !value.text.empty();
    const Row& row = kRows[i];
    const std::string text = hidden ? "(hidden)" : value.text;
    all.push_back({row.name, text, row.default_text, std::string(value.source), row.documentation});
    // The warning about an unknown THESEUS_ variable sends users to this list, so it has every name that is read.
    for (const std::string& alias : names_of(row)) {
      const auto has_row = [&alias](const Row& other) { return alias == other.name; };
      if (!alias.starts_with("THESEUS_") || std::ranges::any_of(kRows, has_row)) continue;
      all.push_back(
          {alias, text, row.default_text, std::string(value.source), std::string("Another name of ") + row.name});
    }
  }
  return all;
}

std::string SettingsTable::given_as(const std::string& name) const {
  const Row* const row = std::ranges::find_if(kRows, [&](const Row& each) { return name == each.name; });
  return row == std::end(kRows) ? "" : values[row - kRows].given_as;
}

}  // namespace theseus
