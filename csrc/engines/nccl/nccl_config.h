// Changed copies of a program's ncclConfig_t, which may be of any release, or null.
#pragma once

#include <memory>
#include <string>

namespace theseus {

inline constexpr unsigned kFirstWithClass = 22600;  // the release that has trafficClass

// Its netName, or nothing.
std::string network_in(const std::shared_ptr<const void>& given);
// An empty name changes nothing.
std::shared_ptr<const void> config_with_network(const std::shared_ptr<const void>& given, const std::string& name);
std::shared_ptr<const void> config_with_class(const std::shared_ptr<const void>& given, int traffic_class);

}  // namespace theseus
