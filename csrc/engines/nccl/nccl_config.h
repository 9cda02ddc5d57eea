// Changed copies of a program's ncclConfig_t, which may be of any release, or null.
#pragma once

#include <memory>

namespace theseus {

inline constexpr unsigned kFirstWithClass = 22600;  // the release that has trafficClass

std::shared_ptr<const void> config_with_class(const std::shared_ptr<const void>& given, int traffic_class);

}  // namespace theseus
