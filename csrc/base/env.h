// Settings: typed access to every environment variable the library honours.
//
// env.def is the one table. A value comes from the environment, else from the first settings file found
// (NCCL_CONF_FILE or ~/.nccl.conf, then /etc/nccl.conf), else from the table. A bad value gives a warning that names
// it, and the default; that of a STRICT row is an error of every new communicator.
//
// The process's values are read at first use, and for the last time at its first communicator. Each communicator reads
// the PER_COMMUNICATOR rows anew.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "base/result.h"
#include "base/settings/values.h"

namespace theseus {

namespace settings {

// The process's values, with one accessor per row of env.def: settings::device(), settings::nics()...
#define SETTING_INT(identifier, ...) int64_t identifier();
#define SETTING_SECONDS(identifier, ...) double identifier();
#define SETTING_BOOL(identifier, ...) bool identifier();
#define SETTING_SIZE(identifier, ...) int64_t identifier();
#define SETTING_RATE(identifier, ...) double identifier();
#define SETTING_STRING(identifier, ...) std::string identifier();
#include "base/env.def"

}  // namespace settings

struct SettingsTable;

// The values of one communicator, or by default those of the process. Immutable, and cheap to copy.
class CommSettings {
 public:
  // Those of a communicator that this thread makes now. A child keeps its parent's secret, its parent's options unless
  // the thread has its own, and whatever else is no longer set.
  static CommSettings take(const CommSettings* parent = nullptr);

#define SETTING_INT(identifier, ...) int64_t identifier() const;
#define SETTING_SECONDS(identifier, ...) double identifier() const;
#define SETTING_BOOL(identifier, ...) bool identifier() const;
#define SETTING_SIZE(identifier, ...) int64_t identifier() const;
#define SETTING_RATE(identifier, ...) double identifier() const;
#define SETTING_STRING(identifier, ...) std::string identifier() const;
#include "base/env.def"

  // InvalidArgument if a STRICT setting was not understood.
  Status status() const;
  // The name or alias under which a setting was given; empty if it has its default.
  std::string given_as(const std::string& name) const;

 private:
  const SettingsTable& values() const;

  std::shared_ptr<const SettingsTable> table_;
};

// Values by the settings' own names, which override the environment for the communicators that this thread makes.
using SettingOptions = std::map<std::string, std::string>;
SettingOptions setting_options();
// InvalidArgument: a name is not that of a communicator's setting, or a value is invalid.
Status set_setting_options(SettingOptions options);

struct SettingDescription {
  std::string name;
  std::string value;
  std::string default_value;
  std::string source;  // "option", "environment", "file" or "default"
  std::string documentation;
};

// All settings, in the table's order, as a communicator would take them now.
std::vector<SettingDescription> describe_settings();

// Whether the environment or a file gives the setting of this name a value.
bool is_set(const std::string& name);

// The problems found when the settings were read: invalid values, unknown THESEUS_* variables.
std::vector<std::string> settings_warnings();

// Reads environment and files again. For tests, and for a launcher that changes its own environment.
void reload_settings();

}  // namespace theseus
