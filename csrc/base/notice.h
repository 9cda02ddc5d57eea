// Warnings that a user must see although the log is silent by default: a setting or a feature has no effect.
#pragma once

#include <string>

namespace theseus {

// On the watch thread, which sends the heartbeats, the line is dropped if a pipe stays full.
void write_line(int descriptor, const std::string& line);
// Writes "theseus: MESSAGE" to standard error, as one line.
void tell_user(const std::string& message);
// Writes "theseus: warning: MESSAGE" to standard error, as one line. The caller sees to it that it does not repeat.
void warn_user(const std::string& message);
// For a setting that cannot be meant. It goes to the log, as NCCL's own do, and unless that is the job's output, to
// warn_user() too.
void warn_of_setting(const std::string& message);
// The same, unless this process has given that warning before.
void warn_of_setting_once(const std::string& message);

}  // namespace theseus
