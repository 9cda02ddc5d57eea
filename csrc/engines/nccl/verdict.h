// What `theseus check` has found out about this library's GPU path: one file for each GPU and build of the library. A
// verdict counts only for the driver and the build that it names. docs/reference/files.md has the format.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "drivers/cuda/api.h"

namespace theseus {

struct CheckVerdict {
  std::string driver;
  std::string build;
  std::vector<std::string> gpus;  // the UUIDs of those that were checked together
  bool passed = false;
  std::string reason;  // why it failed
};

// Replaces what a line of the file cannot hold, and shortens the reason.
std::string format_verdict(const CheckVerdict& verdict);
// InvalidArgument names the line at fault.
Result<CheckVerdict> parse_verdict(std::string_view text);

// Differs between any two builds of libtheseus.so.0.
const std::string& build_id();
// The same for the library that has this address.
std::string build_id_at(const void* address);
// In hexadecimal.
std::string uuid_of(const cuda::DeviceInfo& gpu);
// THESEUS_CHECK_DIR, else theseus/checks in the user's cache folder; empty: there is none.
std::string verdict_folder();
std::string verdict_path(const cuda::DeviceInfo& gpu);

// Nothing if this GPU has not been checked with this driver and build. A faulty file counts as none, with a warning.
std::optional<CheckVerdict> read_verdict(const cuda::DeviceInfo& gpu);
// These two are for the verdicts of the net plugin's check, which have other names in the same folder.
std::optional<CheckVerdict> read_verdict(const cuda::DeviceInfo& gpu, const std::string& path);
Status write_verdict(const std::string& path, const CheckVerdict& verdict);

}  // namespace theseus
