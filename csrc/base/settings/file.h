// Reads the settings files (nccl.conf) by the real NCCL's rules.
#pragma once

#include <map>
#include <string>
#include <vector>

namespace theseus {

using SettingsFileValues = std::map<std::string, std::string>;

// Reads NCCL_CONF_FILE or ~/.nccl.conf, then /etc/nccl.conf. The first line with a name wins.
//
// A line is NAME=value, or a comment that starts with #. Blanks, quotes and a later # belong to the value. A file has
// at most 1 MiB. Ignored lines that name a setting are reported in `warnings`, and added to `ignored`.
SettingsFileValues read_settings_files(std::vector<std::string>& warnings, std::vector<std::string>* ignored = nullptr);

// The value in those files; empty if there is none.
std::string setting_in_nccl_files(const std::string& name);

// `text` without blanks at its ends.
std::string trimmed(const std::string& text);
// `text` without the pair of quotes that encloses it, if one does.
std::string unquoted(const std::string& text);

}  // namespace theseus
