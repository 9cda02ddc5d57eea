#include "engines/nccl/nccl_config.h"

#include <algorithm>
#include <climits>
#include <cstddef>
#include <cstring>
#include <vector>

namespace theseus {
namespace {

// ncclConfig_t of NCCL 2.26. Later releases add members at its end.
struct ConfigWithClass {
  size_t size = sizeof(ConfigWithClass);
  unsigned magic = 0xcafebeef;
  unsigned version = kFirstWithClass;
  int blocking = INT_MIN;
  int cluster_size = INT_MIN;  // this and the next three are there from 2.17 on
  int min_blocks = INT_MIN;
  int max_blocks = INT_MIN;
  const char* net_name = nullptr;
  int split_share = INT_MIN;
  int traffic_class = INT_MIN;
};

template <class Value>
std::shared_ptr<const void> changed_config(const std::shared_ptr<const void>& given, Value ConfigWithClass::* member,
                                           Value value) {
  struct Copy {
    std::shared_ptr<const void> strings;
    std::vector<char> bytes;
  };
  ConfigWithClass head, its;
  if (given != nullptr) {
    std::memcpy(static_cast<void*>(&its), given.get(), offsetof(ConfigWithClass, blocking));
    // What an older release lacks may be padding.
    const size_t known = its.version < 21700             ? offsetof(ConfigWithClass, cluster_size)
                         : its.version < kFirstWithClass ? offsetof(ConfigWithClass, traffic_class)
                                                         : sizeof head;
    std::memcpy(static_cast<void*>(&head), given.get(), std::min(its.size, known));
  }
  head.size = std::max(its.size, sizeof head);
  head.version = std::max(its.version, kFirstWithClass);
  head.*member = value;
  const auto copy = std::make_shared<Copy>(Copy{given, std::vector<char>(head.size)});
  if (given != nullptr) std::memcpy(copy->bytes.data(), given.get(), its.size);
  std::memcpy(copy->bytes.data(), &head, sizeof head);
  return {copy, copy->bytes.data()};
}

}  // namespace

std::string network_in(const std::shared_ptr<const void>& given) {
  ConfigWithClass head;
  std::memcpy(static_cast<void*>(&head), config_with_class(given, 0).get(), sizeof head);
  return head.net_name == nullptr ? "" : head.net_name;
}

std::shared_ptr<const void> config_with_network(const std::shared_ptr<const void>& given, const std::string& name) {
  if (name.empty()) return given;
  const auto both = std::make_shared<std::pair<std::string, std::shared_ptr<const void>>>(name, nullptr);
  both->second = changed_config(given, &ConfigWithClass::net_name, both->first.c_str());
  return {both, both->second.get()};
}

std::shared_ptr<const void> config_with_class(const std::shared_ptr<const void>& given, int traffic_class) {
  return changed_config(given, &ConfigWithClass::traffic_class, traffic_class);
}

}  // namespace theseus
