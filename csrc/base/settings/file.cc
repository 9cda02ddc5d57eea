#include "base/settings/file.h"

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <fstream>
#include <optional>
#include <sstream>
#include <string_view>

namespace theseus {
namespace {

constexpr size_t kLongestSettingsFile = size_t{1} << 20;

void append_utf8(uint32_t code, std::string& text) {
  const int further = code < 0x80 ? 0 : code < 0x800 ? 1 : code < 0x10000 ? 2 : 3;
  const uint32_t lead = further == 0 ? 0 : (0xff80U >> further) & 0xffU;
  text += static_cast<char>(lead | (code >> (6 * further)));
  for (int i = further - 1; i >= 0; --i) text += static_cast<char>(0x80U | ((code >> (6 * i)) & 0x3fU));
}

std::string from_utf16(std::string_view bytes, bool big_endian) {
  const auto unit = [&](size_t at) {
    const uint32_t first = static_cast<unsigned char>(bytes[at]);
    const uint32_t second = static_cast<unsigned char>(bytes[at + 1]);
    return big_endian ? (first << 8) | second : (second << 8) | first;
  };
  std::string text;
  for (size_t at = 0; at + 1 < bytes.size(); at += 2) {
    uint32_t code = unit(at);
    if (code >> 10 == 0x36 && at + 3 < bytes.size()) {  // a pair of surrogates
      at += 2;
      code = 0x10000 + ((code & 0x3ffU) << 10) + (unit(at) & 0x3ffU);
    }
    if (code != 0) append_utf8(code, text);
  }
  return text;
}

std::string text_of_settings_file(std::string text) {
  const bool big_endian = text.starts_with("\xfe\xff") || text.starts_with('\0');
  if (big_endian || text.starts_with("\xff\xfe") || (text.size() > 1 && text[1] == '\0')) {
    text = from_utf16(text, big_endian);
  }
  if (text.starts_with("\xef\xbb\xbf")) text.erase(0, 3);
  for (size_t at = 0; at < text.size(); ++at) {
    if (text[at] == '\r' && text[at + 1] != '\n') text[at] = '\n';
  }
  return text;
}

std::string without_comment(const std::string& line) {
  const size_t first = line.find_first_of("#\"'");
  const size_t closing = first == std::string::npos || line[first] == '#' ? first : line.find(line[first], first + 1);
  return line.substr(0, line.find('#', closing == std::string::npos ? 0 : closing));
}

// At most one byte more than the limit. Nothing if the file does not exist or cannot be read.
std::optional<std::string> bytes_of_settings_file(const std::string& path) {
  std::ifstream file(path, std::ios::binary);
  if (!file) return std::nullopt;
  std::string bytes(kLongestSettingsFile + 1, '\0');
  file.read(bytes.data(), static_cast<std::streamsize>(bytes.size()));
  if (file.bad()) return std::nullopt;
  bytes.resize(static_cast<size_t>(file.gcount()));
  return bytes;
}

// False if the file does not exist or cannot be read.
bool read_settings_file(const std::string& path, SettingsFileValues& values, std::vector<std::string>& warnings,
                        std::vector<std::string>* ignored) {
  std::optional<std::string> bytes = bytes_of_settings_file(path);
  if (!bytes.has_value()) return false;
  if (bytes->size() > kLongestSettingsFile) {
    warnings.push_back(path + " is larger than the limit of 1 MiB; it is ignored");
    return true;
  }
  std::istringstream lines(text_of_settings_file(std::move(*bytes)));
  int number = 0;
  for (std::string line; std::getline(lines, line);) {
    ++number;
    line = trimmed(without_comment(line));
    if (line.starts_with("export ")) line.erase(0, line.find(' '));
    const size_t equal = line.find('=');
    const std::string name = trimmed(line.substr(0, equal));
    const bool is_plain = std::all_of(name.begin(), name.end(), [](char c) { return c > ' ' && c < '\x7f'; });
    if (equal != std::string::npos && !name.empty() && is_plain) {
      values[name] = unquoted(trimmed(line.substr(equal + 1)));
    } else if (line.find("THESEUS_") != std::string::npos) {  // the rest is NCCL's to judge; a secret is not shown
      warnings.push_back(path + ", line " + std::to_string(number) + ", is not NAME=value; it is ignored");
      if (ignored != nullptr) ignored->push_back(line);
    }
  }
  return true;
}

}  // namespace

SettingsFileValues read_settings_files(std::vector<std::string>& warnings, std::vector<std::string>* ignored) {
  SettingsFileValues values;
  read_settings_file("/etc/nccl.conf", values, warnings, ignored);
  const char* home = std::getenv("HOME");
  if (const char* chosen = std::getenv("NCCL_CONF_FILE"); chosen != nullptr && *chosen != '\0') {
    std::string path = chosen;
    if (path.starts_with("~/") && home != nullptr) path = home + path.substr(1);
    if (!read_settings_file(path, values, warnings, ignored)) {
      warnings.push_back("NCCL_CONF_FILE=" + path + " cannot be read; it is ignored");
    }
  } else if (home != nullptr) {
    read_settings_file(std::string(home) + "/.nccl.conf", values, warnings, ignored);
  }
  return values;
}

std::string setting_in_nccl_files(const std::string& name) {
  const char* const chosen = std::getenv("NCCL_CONF_FILE");
  const char* const home = std::getenv("HOME");
  std::string users = chosen == nullptr ? "" : chosen;
  if (users.empty() && home != nullptr) users = std::string(home) + "/.nccl.conf";
  for (const char* path : {users.c_str(), "/etc/nccl.conf"}) {
    std::istringstream file(bytes_of_settings_file(path).value_or(""));
    for (std::string line; std::getline(file, line);) {
      if (line.ends_with('\r')) line.pop_back();
      if (line.starts_with(name + "=")) return line.substr(name.size() + 1);
    }
  }
  return "";
}

std::string trimmed(const std::string& text) {
  const size_t first = text.find_first_not_of(" \t\r\n");
  if (first == std::string::npos) return "";
  return text.substr(first, text.find_last_not_of(" \t\r\n") - first + 1);
}

std::string unquoted(const std::string& text) {
  const bool opens = text.starts_with('"') || text.starts_with('\'');
  const bool encloses = opens && text.find(text[0], 1) == text.size() - 1;
  return encloses ? text.substr(1, text.size() - 2) : text;
}

}  // namespace theseus
