// What the values of NCCL's own settings mean to NCCL. Pure, and private to table.cc.
#pragma once

#include <optional>
#include <string>

#include "base/result.h"

namespace theseus {

// `text` in the one spelling that the setting's row of env.def takes, or nothing if it leaves the choice to NCCL. An
// error means that NCCL ignores the value, and its message continues "NAME=value is".
Result<std::optional<std::string>> meaning_to_nccl(const std::string& name, const std::string& text, bool is_number);

}  // namespace theseus
