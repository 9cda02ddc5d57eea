#include "base/settings/values.h"

#include <algorithm>
#include <array>
#include <cerrno>
#include <charconv>
#include <cmath>
#include <cstdlib>
#include <span>
#include <string_view>

#include "base/settings/file.h"

namespace theseus {
namespace {

struct Unit {
  std::string_view names;  // each between commas
  double factor;
};

constexpr std::array kRateUnits{Unit{",,b,", 1},
                                Unit{",kb,kb/s,", 1e3},
                                Unit{",mb,mb/s,", 1e6},
                                Unit{",gb,gb/s,", 1e9},
                                Unit{",bit,bit/s,bps,", 0.125},
                                Unit{",kbit,kbit/s,kbps,", 125},
                                Unit{",mbit,mbit/s,mbps,", 125e3},
                                Unit{",gbit,gbit/s,gbps,", 125e6}};
constexpr std::array kSizeUnits{Unit{",,b,", 1}, Unit{",k,kb,ki,kib,", 0x1p10}, Unit{",m,mb,mi,mib,", 0x1p20},
                                Unit{",g,gb,gi,gib,", 0x1p30}};
constexpr std::array kTimeUnits{Unit{",ms,msec,millisecond,milliseconds,", 1e-3},
                                Unit{",s,sec,secs,second,seconds,", 1}, Unit{",m,min,mins,minute,minutes,", 60},
                                Unit{",h,hr,hrs,hour,hours,", 3600}, Unit{",d,day,days,", 86400}};
constexpr std::array kNoUnit{Unit{",,", 1}};

// Takes a number and its unit from the start of `text`. Unlike strtod(), from_chars() ignores the program's locale.
std::optional<double> take_quantity(std::string& text, std::span<const Unit> units) {
  if (text.starts_with('+')) text.erase(0, 1);
  const bool is_hex = text.starts_with("0x");
  double number = 0;
  const auto [end, error] = std::from_chars(text.data() + (is_hex ? 2 : 0), text.data() + text.size(), number,
                                            is_hex ? std::chars_format::hex : std::chars_format::general);
  if (error != std::errc() || !std::isfinite(number) || number < 0) return std::nullopt;
  text = trimmed(end);
  const size_t letters = std::min(text.find_first_not_of("abcdefghijklmnopqrstuvwxyz/"), text.size());
  const std::string name = "," + text.substr(0, letters) + ",";
  text = trimmed(text.substr(letters));
  for (const Unit& unit : units) {
    if (unit.names.find(name) != std::string_view::npos) return number * unit.factor;
  }
  return std::nullopt;
}

std::optional<double> only_quantity(const std::string& text, std::span<const Unit> units) {
  std::string rest = lower_case(trimmed(text));
  const std::optional<double> quantity = take_quantity(rest, units);
  return rest.empty() ? quantity : std::nullopt;
}

}  // namespace

std::string lower_case(std::string text) {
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

std::optional<bool> parse_switch(const std::string& text) {
  const std::string word = lower_case(unquoted(text));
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

Result<double> parse_rate(const std::string& text) {
  if (const std::optional<double> rate = only_quantity(text, kRateUnits)) return *rate;
  return Status::argument("not a rate such as 200Mbit or 25MB");
}

Result<int64_t> parse_size(const std::string& text) {
  if (const Result<int64_t> plain = parse_integer(trimmed(text)); plain.ok() && *plain >= 0) return *plain;
  const std::optional<double> bytes = only_quantity(text, kSizeUnits);
  if (bytes.has_value() && *bytes < 0x1p63) return static_cast<int64_t>(*bytes);
  return Status::argument("not a size such as 65536, 64K or 1M");
}

Result<double> parse_seconds(const std::string& text) {
  std::string rest = lower_case(trimmed(text));
  for (const char* never : {"never", "inf", "infinite", "infinity", "unlimited", "-1"}) {
    if (rest == never) return 0.0;
  }
  if (const std::optional<double> plain = only_quantity(rest, kNoUnit)) return *plain;
  // With one colon, it could mean hours or minutes.
  if (std::ranges::count(rest, ':') == 2) {
    for (const char unit : {'h', 'm'}) rest[rest.find(':')] = unit;
    rest += 's';
  }
  for (double seconds = 0;;) {
    const std::optional<double> part = take_quantity(rest, kTimeUnits);
    if (!part.has_value()) return Status::argument("not a duration such as 90, 90s, 30m, 1h30m, 01:30:00 or never");
    seconds += *part;
    if (rest.empty()) return seconds;
  }
}

}  // namespace theseus
