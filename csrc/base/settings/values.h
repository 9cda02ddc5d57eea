// Parses the values of settings as people write them. An error's message continues "NAME=value is". Pure.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "base/result.h"

namespace theseus {

std::string lower_case(std::string text);

// The one reading of on and off, for every kind of setting. Empty: `text` is neither.
std::optional<bool> parse_switch(const std::string& text);
// 0 or 1, from a switch or any integer.
Result<int64_t> parse_bool(const std::string& text);
// As strtoll() with base 0.
Result<int64_t> parse_integer(const std::string& text);
// "200Mbit" -> 25e6, "1Gbit", "25MB" -> 25e6, plain bytes per second; 0 for "0". Units of 1000.
Result<double> parse_rate(const std::string& text);
// "4096", "64K", "1.5 GiB", "0x1000". Units of 1024.
Result<int64_t> parse_size(const std::string& text);
// "90", "500ms", "10 min", "1h30m", "01:30:00". 0 for "never", "inf" and "-1".
Result<double> parse_seconds(const std::string& text);

}  // namespace theseus
