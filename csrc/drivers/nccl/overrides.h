// Settings that only the real NCCL sees. In the environment they would race with the program's threads, and reach its
// child processes.
#pragma once

#include <optional>
#include <string>

namespace theseus::nccl {

// From now on NCCL reads this value, or finds the variable unset, whatever its settings files say. Thread-safe.
void override_setting(const std::string& name, std::optional<std::string> value);

// What the real NCCL calls in place of getenv (rebind.h).
const char* getenv_of_nccl(const char* name);

}  // namespace theseus::nccl
