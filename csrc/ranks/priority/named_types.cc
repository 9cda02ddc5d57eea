#include "ranks/priority/named_types.h"

#include <map>
#include <mutex>

#include "base/os/fork.h"
#include "ranks/priority/coflow.h"

namespace theseus {
namespace {

class NamedTypes {
 public:
  using Type = std::atomic<CoflowType>;

  static NamedTypes& of_process() {
    static NamedTypes& all = *new NamedTypes;
    return all;
  }

  void bind(const std::string& name, CoflowType type) {
    const std::lock_guard lock(mutex_);
    Entry& entry = entries_[name];
    std::shared_ptr<Type> shared = entry.shared.lock();
    if (shared == nullptr) entry.shared = entry.untaken = shared = std::make_shared<Type>();
    shared->store(type, std::memory_order_relaxed);
  }

  std::shared_ptr<Type> take(const std::string& name) {
    const std::lock_guard lock(mutex_);
    std::erase_if(entries_, [](const auto& named) { return named.second.shared.expired(); });
    Entry& entry = entries_[name];
    std::shared_ptr<Type> shared = entry.shared.lock();
    if (shared == nullptr) entry.shared = shared = std::make_shared<Type>(CoflowType::None);
    entry.untaken = nullptr;
    return shared;
  }

 private:
  struct Entry {
    std::weak_ptr<Type> shared;
    std::shared_ptr<Type> untaken;  // keeps it until the first communicator comes
  };
  ForkMutex mutex_;
  std::map<std::string, Entry> entries_;
};

}  // namespace

void bind_coflow_by_name(const std::string& name, CoflowType type) {
  NamedTypes::of_process().bind(name, type);
  if (type != CoflowType::None) use_coflows();
}

std::shared_ptr<const std::atomic<CoflowType>> coflow_type_by_name(const std::string& name) {
  return name.empty() ? nullptr : NamedTypes::of_process().take(name);
}

}  // namespace theseus
