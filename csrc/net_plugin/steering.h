// How the plugin behaves when libtheseus has given it to NCCL (drivers/nccl/net_plugin.h), and not the user.
#pragma once

#include <atomic>
#include <cstdint>

namespace theseus::nccl_net {

struct Steering {
  enum class Role : uint8_t { NamedByUser, OwnTransport, Wrapper };

  std::atomic<Role> role{Role::NamedByUser};
  std::atomic<bool> wraps_connections{true};
};
inline Steering steering;

}  // namespace theseus::nccl_net
