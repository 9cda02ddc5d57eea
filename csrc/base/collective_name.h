// The names of collectives as users type them. In Python: theseus_common/collectives.py.
#pragma once

#include <optional>
#include <string_view>

#include "base/types.h"

namespace theseus {

// The collective of name_of()'s spelling or any other: letter case, '_' and '-' do not matter.
std::optional<Collective> collective_named(std::string_view name);

}  // namespace theseus
