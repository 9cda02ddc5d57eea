#include "base/env.h"

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <sstream>
#include <string_view>

#include "base/env_file.h"
#include "base/log.h"
#include "base/notice.h"

extern char** environ;

namespace theseus {
namespace {

enum class Kind { Int, Double, Bool, Size, Rate, String };

struct Row {
  const char* name;
  const char* aliases;
  Kind kind;
  const char* default_text;
  double minimum;
  double maximum;
  const char* documentation;
};

// The names of the rows, as indices into kRows.
enum Index {
#define SETTING_OTHER(identifier, ...) k_##identifier,
#include "base/env.def"
  kSettings
};

constexpr double kNoLimit = 9.2e18;
const Row kRows[kSettings] = {
#define SETTING_INT(id, name, aliases, value, low, high, doc) {name, aliases, Kind::Int, #value, low, high, doc},
#define SETTING_DOUBLE(id, name, aliases, value, low, high, doc) {name, aliases, Kind::Double, #value, low, high, doc},
#define SETTING_BOOL(id, name, aliases, value, doc) {name, aliases, Kind::Bool, (value) ? "1" : "0", 0, 1, doc},
#define SETTING_SIZE(id, name, aliases, value, doc) {name, aliases, Kind::Size, #value, 0, kNoLimit, doc},
#define SETTING_RATE(id, name, aliases, doc) {name, aliases, Kind::Rate, "0", 0, kNoLimit, doc},
#define SETTING_STRING(id, name, aliases, value, doc) {name, aliases, Kind::String, value, 0, 0, doc},
#include "base/env.def"
};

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

struct Value {
  std::string text;
  const char* source = "default";
  int64_t integer = 0;
  double real = 0;
};

// One reading of everything. Immutable once published, never freed: accessors hold no lock.
struct Table {
  Value values[kSettings];
  std::vector<std::string> warnings;
};

std::string lower(std::string text) {
  for (char& character : text) character = static_cast<char>(std::tolower(static_cast<unsigned char>(character)));
  return text;
}

Result<int64_t> parse_integer(const std::string& text) {
  errno = 0;
  char* end = nullptr;
  const long long value = std::strtoll(text.c_str(), &end, 0);
  if (end == text.c_str() || *end != '\0' || errno == ERANGE) return Status::argument("not an integer");
  return int64_t{value};
}

Result<double> parse_double(const std::string& text) {
  char* end = nullptr;
  const double value = std::strtod(text.c_str(), &end);
  if (end == text.c_str() || *end != '\0' || !std::isfinite(value)) return Status::argument("not a number");
  return value;
}

// The one reading of on and off, for every kind of setting. Empty: `text` is neither.
std::optional<bool> parse_switch(const std::string& text) {
  const std::string word = lower(unquoted(text));
  for (const char* on : {"1", "on", "true", "yes", "y", "enable", "enabled"}) {
    if (word == on) return true;
  }
  for (const char* off : {"0", "off", "false", "no", "n", "disable", "disabled", "none"}) {
    if (word == off) return false;
  }
  return std::nullopt;
}

Result<int64_t> parse_bool(const std::string& text) {
  if (const std::optional<bool> on = parse_switch(text)) return int64_t{*on ? 1 : 0};
  // NCCL's switches are integers: anything but 0 is on.
  if (const auto number = parse_integer(text); number.ok()) return int64_t{number.value() != 0};
  return Status::argument("neither 0 nor 1");
}

// Gives the text of a string the one spelling that its readers compare with.
Status normalize_words(int index, std::string& text) {
  const auto* words =
      std::find_if(std::begin(kWords), std::end(kWords), [index](const Words& each) { return each.index == index; });
  if (words == std::end(kWords)) return {};
  if (const std::optional<bool> on = parse_switch(text)) {
    if (const char* meant = *on ? words->on : words->off; meant != nullptr) {
      text = meant;
      return {};
    }
  }
  if (*words->choices == '\0') return {};
  // A switch with further words takes any integer, as other switches do.
  if (const auto on = parse_bool(unquoted(text)); on.ok() && std::string_view(words->choices).starts_with("0, 1")) {
    text = std::to_string(on.value());
    return {};
  }
  const auto folded = [](const std::string& word) {
    std::string small = lower(word);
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

// Fills value.integer and value.real from `text`, or returns why it is invalid.
Status parse(const Row& row, std::string text, Value* value) {
  if (row.kind == Kind::String) return {};
  text = parse_switch(text) == false ? "0" : unquoted(text);  // docker's --env-file leaves quotes
  if (row.kind == Kind::Double || row.kind == Kind::Rate) {
    auto real = row.kind == Kind::Double ? parse_double(text) : parse_rate(text);
    if (!real.ok()) return real.status();
    value->real = real.value();
  } else {
    auto integer = row.kind == Kind::Int    ? parse_integer(text)
                   : row.kind == Kind::Bool ? parse_bool(text)
                                            : parse_size(text);
    if (!integer.ok()) return integer.status();
    value->integer = integer.value();
    value->real = static_cast<double>(integer.value());
  }
  if (value->real >= row.minimum && value->real <= row.maximum) return {};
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
  if (const char* text = std::getenv(plain.c_str())) return Found{plain, trimmed(text), "environment", negated};
  if (const auto found = files.find(plain); found != files.end()) return Found{plain, found->second, "file", negated};
  return std::nullopt;
}

// The setting's own name, then its aliases.
std::vector<std::string> names_of(const Row& row) {
  std::vector<std::string> names{row.name};
  std::istringstream aliases(row.aliases);
  for (std::string alias; aliases >> alias;) names.push_back(alias);
  return names;
}

std::optional<Found> find(const Row& row, const SettingsFileValues& files) {
  for (const std::string& name : names_of(row)) {
    // An empty string counts as unset, except for strings, where it is a value.
    auto found = find_name(name, files);
    if (found && (row.kind == Kind::String || !found->text.empty())) return found;
  }
  return std::nullopt;
}

Value read_setting(int index, const SettingsFileValues& files, std::vector<std::string>* warnings) {
  const Row& row = kRows[index];
  Value value;
  value.text = row.default_text;
  static_cast<void>(parse(row, value.text, &value));
  const auto found = find(row, files);
  if (!found) return value;
  Value given;
  given.source = found->source;
  given.text = found->text;
  const Status status = row.kind == Kind::String ? normalize_words(index, given.text) : parse(row, found->text, &given);
  if (!status.ok()) {
    warnings->push_back(found->name + "=" + found->text + " is " + status.message() + "; using " + row.name + "=" +
                        row.default_text);
    return value;
  }
  if (found->negated) given.integer = given.integer == 0 ? 1 : 0;
  if (row.kind == Kind::Bool || row.kind == Kind::Int) given.text = std::to_string(given.integer);  // Python reads it
  return given;
}

void warn_of_unknown(const SettingsFileValues& files, std::vector<std::string>* warnings) {
  std::set<std::string> names;
  for (const auto& [name, text] : files) names.insert(name);
  for (char** variable = environ; variable != nullptr && *variable != nullptr; ++variable) {
    names.emplace(*variable, std::strcspn(*variable, "="));
  }
  for (const Row& row : kRows) {
    for (const std::string& name : names_of(row)) names.erase(name);
  }
  for (const std::string& name : names) {
    if (lower(name).starts_with("theseus_") && !belongs_to_tool(name)) {
      warnings->push_back(name + " is not a setting of Theseus and has no effect ('theseus env' lists them all)");
    }
  }
}

std::mutex& table_mutex() {
  static auto* mutex = new std::mutex;
  return *mutex;
}
std::atomic<const Table*> current{nullptr};

const Table* read_table() {
  static auto* tables = new std::vector<const Table*>;  // keeps old tables reachable; under table_mutex()
  static auto* warned = new std::set<std::string>;
  auto* table = new Table;
  const SettingsFileValues files = read_settings_files(table->warnings);
  for (int i = 0; i < kSettings; ++i) table->values[i] = read_setting(i, files, &table->warnings);
  warn_of_unknown(files, &table->warnings);
  tables->push_back(table);
  current.store(table, std::memory_order_release);
  reload_log();
  for (const std::string& warning : table->warnings) {
    if (warned->insert(warning).second) warn_of_setting(warning);
  }
  return table;
}

const Table& table() {
  const Table* now = current.load(std::memory_order_acquire);
  if (now == nullptr) {
    std::lock_guard lock(table_mutex());
    now = current.load(std::memory_order_acquire);
    if (now == nullptr) now = read_table();
  }
  return *now;
}

}  // namespace

namespace settings {

#define SETTING_INT(identifier, ...) \
  int64_t identifier() { return table().values[k_##identifier].integer; }
#define SETTING_DOUBLE(identifier, ...) \
  double identifier() { return table().values[k_##identifier].real; }
#define SETTING_BOOL(identifier, ...) \
  bool identifier() { return table().values[k_##identifier].integer != 0; }
#define SETTING_SIZE(identifier, ...) SETTING_INT(identifier)
#define SETTING_RATE(identifier, ...) SETTING_DOUBLE(identifier)
#define SETTING_STRING(identifier, ...) \
  std::string identifier() { return table().values[k_##identifier].text; }
#include "base/env.def"

}  // namespace settings

std::vector<SettingDescription> describe_settings() {
  std::vector<SettingDescription> all;
  for (int i = 0; i < kSettings; ++i) {
    const Value& value = table().values[i];
    const bool hidden = std::strstr(kRows[i].name, "SECRET") != nullptr && !value.text.empty();
    const Row& row = kRows[i];
    const std::string text = hidden ? "(hidden)" : value.text;
    all.push_back({row.name, text, row.default_text, value.source, row.documentation});
    // Programs also look settings up by name in this list, so a former name stays in it.
    for (const std::string& alias : names_of(row)) {
      const auto has_row = [&alias](const Row& other) { return alias == other.name; };
      if (!alias.starts_with("THESEUS_") || std::ranges::any_of(kRows, has_row)) continue;
      all.push_back({alias, text, row.default_text, value.source, std::string("Former name of ") + row.name});
    }
  }
  return all;
}

bool is_set(const std::string& name) {
  return std::ranges::any_of(describe_settings(), [&](const SettingDescription& each) {
    return each.name == name && each.source != "default";
  });
}

std::vector<std::string> settings_warnings() { return table().warnings; }

void reload_settings() {
  std::lock_guard lock(table_mutex());
  read_table();
}

Result<double> parse_rate(const std::string& text) {
  const std::string word = lower(trimmed(text));
  char* end = nullptr;
  const double number = std::strtod(word.c_str(), &end);
  if (end == word.c_str() || !std::isfinite(number) || number < 0)
    return Status::argument("not a rate such as 200Mbit or 25MB");
  static const auto& units = *new std::map<std::string, double>{
      {"", 1},         {"b", 1},          {"kb", 1e3},       {"mb", 1e6},     {"gb", 1e9},
      {"bit", 0.125},  {"kbit", 125.0},   {"mbit", 125e3},   {"gbit", 125e6}, {"bit/s", 0.125},
      {"kbit/s", 125}, {"mbit/s", 125e3}, {"gbit/s", 125e6}, {"kb/s", 1e3},   {"mb/s", 1e6},
      {"gb/s", 1e9},   {"bps", 0.125},    {"kbps", 125},     {"mbps", 125e3}, {"gbps", 125e6}};
  const auto unit = units.find(trimmed(end));
  if (unit == units.end()) return Status::argument("not a rate such as 200Mbit or 25MB");
  return number * unit->second;
}

Result<int64_t> parse_size(const std::string& text) {
  std::string word = lower(trimmed(text));
  if (word.size() > 1 && word.back() == 'b' && word.rfind("0x", 0) != 0) word.pop_back();
  int shift = 0;
  if (!word.empty() && word.rfind("0x", 0) != 0) {
    const char* suffixes = "kmg";
    if (const char* suffix = std::strchr(suffixes, word.back()); suffix != nullptr) {
      shift = 10 * static_cast<int>(suffix - suffixes + 1);
      word.pop_back();
    }
  }
  const auto number = parse_integer(word);
  if (!number.ok() || number.value() < 0 || number.value() > (INT64_MAX >> shift)) {
    return Status::argument("not a size such as 65536, 64K or 1M");
  }
  return number.value() << shift;
}

}  // namespace theseus
