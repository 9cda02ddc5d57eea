#pragma once

#include <map>
#include <mutex>
#include <optional>
#include <utility>

namespace gpu_machine {

// A map for all threads. Never destroy one: programs call the driver at exit.
template <class Key, class Value>
class Table {
 public:
  void put(const Key& key, Value value) {
    const std::lock_guard lock(mutex_);
    entries_.insert_or_assign(key, std::move(value));
  }
  std::optional<Value> get(const Key& key) {
    const std::lock_guard lock(mutex_);
    const auto found = entries_.find(key);
    return found == entries_.end() ? std::nullopt : std::optional(found->second);
  }
  void erase(const Key& key) {
    const std::lock_guard lock(mutex_);
    entries_.erase(key);
  }
  std::map<Key, Value> all() {
    const std::lock_guard lock(mutex_);
    return entries_;
  }

 private:
  std::mutex mutex_;
  std::map<Key, Value> entries_;
};

}  // namespace gpu_machine
