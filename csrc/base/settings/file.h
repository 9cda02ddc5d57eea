// Reads the settings files (nccl.conf), with editors' encodings and shell-style syntax.
#pragma once

#include <map>
#include <string>
#include <vector>

namespace theseus {

using SettingsFileValues = std::map<std::string, std::string>;

// Reads /etc/nccl.conf, then NCCL_CONF_FILE or ~/.nccl.conf. Later lines win.
//
// A line is NAME=value, optionally after "export" and with the value in quotes; # outside quotes starts a comment. A
// file is UTF-8 or UTF-16, and at most 1 MiB. Ignored lines are reported in `warnings`, and added to `ignored`.
SettingsFileValues read_settings_files(std::vector<std::string>& warnings, std::vector<std::string>* ignored = nullptr);

// The value that the real NCCL takes from those files; empty if there is none. It knows only plain NAME=value, and the
// first such line wins.
std::string setting_in_nccl_files(const std::string& name);

// `text` without blanks at its ends.
std::string trimmed(const std::string& text);
// `text` without the pair of quotes that encloses it, if one does.
std::string unquoted(const std::string& text);

}  // namespace theseus
