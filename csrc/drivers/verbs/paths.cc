#include "drivers/verbs/paths.h"

#include <atomic>
#include <map>
#include <mutex>

#include "base/os/per_process.h"

namespace theseus::verbs {
namespace {

struct PathRegistry {
  std::atomic<uint64_t> version{0};
  std::mutex mutex;  // guards `users`
  std::map<ListedPath::Ends, int> users;
};

PathRegistry& path_registry() {
  return per_process([] { return new PathRegistry; });
}

}  // namespace

ListedPath::ListedPath(const Ends& ends) : ends_(ends) {
  PathRegistry& registry = path_registry();
  const std::lock_guard lock(registry.mutex);
  if (++registry.users[ends_] == 1) ++registry.version;
}

ListedPath::~ListedPath() {
  PathRegistry& registry = path_registry();
  const std::lock_guard lock(registry.mutex);
  if (--registry.users[ends_] > 0) return;
  registry.users.erase(ends_);
  ++registry.version;
}

std::vector<ListedPath::Ends> ListedPath::all() {
  PathRegistry& registry = path_registry();
  const std::lock_guard lock(registry.mutex);
  std::vector<Ends> paths;
  paths.reserve(registry.users.size());
  for (const auto& [ends, users] : registry.users) paths.push_back(ends);
  return paths;
}

uint64_t ListedPath::version() { return path_registry().version.load(); }

}  // namespace theseus::verbs
