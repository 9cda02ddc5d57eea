// One reading of the rows of env.def. Private to base/env.cc.
#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/env.h"
#include "base/settings/file.h"

namespace theseus {

struct SettingsTable {
  enum Index : uint8_t {
#define SETTING_OTHER(identifier, ...) k_##identifier,
#include "base/env.def"
    kSettings
  };
  struct Value {
    std::string text;
    std::string given_as;
    std::string_view source = "default";
    int64_t integer = 0;
    double real = 0;
  };

  static SettingsTable read();
  static Status check(const SettingOptions& options);

  // A copy whose PER_COMMUNICATOR rows are read anew; see CommSettings::take(). The files are not, as a disk may hang.
  SettingsTable renewed(const SettingOptions& options, const SettingsTable* parent) const;
  // A copy in which these rows are read anew.
  SettingsTable with_present(std::span<const Index> rows) const;
  // The names of the rows that would get another value now.
  std::vector<std::string> changed() const;
  // Adds the problems of unknown names. It walks the whole environment, which another thread may be changing.
  void check_names();
  std::vector<SettingDescription> describe() const;
  std::string given_as(const std::string& name) const;

  std::array<Value, kSettings> values;
  SettingsFileValues files;
  std::vector<std::string> ignored_lines;  // of the files
  std::vector<std::string> warnings;
  Status status;  // the first problem with a STRICT row
};

}  // namespace theseus
