// What tells hosts, network namespaces and users apart (bootstrap/interfaces.h).
#include <sys/stat.h>
#include <unistd.h>

#include <array>
#include <fstream>

#include "base/env.h"
#include "bootstrap/interfaces.h"

namespace theseus {
namespace {

// Hosts of one job differ in their first address, even where they have one name. Kept, since addresses may change.
const std::string& identity_without_proc() {
  static const std::string& identity = *new std::string([] {
    const Result<std::vector<Interface>> interfaces = list_interfaces();
    const Result<std::vector<Nic>> nics = interfaces.ok() ? choose_interfaces(*interfaces, {}) : interfaces.status();
    return host_name() + ":" + (nics.ok() ? nics->front().addresses.front().ip_string() : "");
  }());
  return identity;
}

// The effective user id as the parent of this user namespace has it: root in two containers may be two users.
uint64_t outer_user() {
  const uint64_t own = geteuid();
  std::ifstream map("/proc/self/uid_map");
  for (uint64_t inside = 0, outside = 0, count = 0; map >> inside >> outside >> count;) {
    if (own >= inside && own - inside < count) return outside + own - inside;
  }
  return own;
}

}  // namespace

// The first network namespace has the same number on every host, and all containers of a host have its boot id, so
// neither will do alone.
std::string network_identity() {
  std::string boot;
  std::ifstream("/proc/sys/kernel/random/boot_id") >> boot;
  struct stat network{};
  if (boot.empty() || stat("/proc/self/ns/net", &network) != 0) return identity_without_proc();
  return boot + ":" + std::to_string(network.st_ino);
}

std::string host_identity() {
  if (const std::string name = settings::host(); !name.empty()) return "virtual:" + name;
  if (const std::string name = settings::host_id(); !name.empty()) return "named:" + name;
  return network_identity();
}

std::string sharing_domain() { return network_identity() + ":" + std::to_string(outer_user()); }

std::string host_name() {
  std::array<char, 256> name{};
  if (gethostname(name.data(), name.size() - 1) != 0 || name[0] == '\0') return "localhost";
  return name.data();
}

}  // namespace theseus
