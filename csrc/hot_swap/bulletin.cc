#include "hot_swap/bulletin.h"

#include <chrono>

#include "base/wire.h"

namespace theseus {

void Bulletin::post(uint32_t key, const std::string& text) { spread(-1, key, text); }

void Bulletin::receive(int from, const std::string& bytes) {
  constexpr size_t kLongestText = 1024;
  WireReader in(bytes);
  const auto key = in.number<uint32_t>();
  const std::string text = in.text();
  if (in.at_end() && key < keys_ && text.size() <= kLongestText) spread(from, key, text);
}

void Bulletin::spread(int from, uint32_t key, const std::string& text) {
  {
    const std::lock_guard lock(mutex_);
    if (!texts_.try_emplace(key, text).second) return;
  }
  posted_.notify_all();
  for (const int neighbour : neighbours_) {
    if (neighbour != from) send_(neighbour, WireWriter().number(key).text(text).take());
  }
}

bool Bulletin::has(uint32_t key) {
  const std::lock_guard lock(mutex_);
  return texts_.contains(key);
}

Result<std::string> Bulletin::await(uint32_t key, const std::string& what, const Deadline& deadline) {
  std::unique_lock lock(mutex_);
  while (!texts_.contains(key)) {
    if (deadline.expired()) return deadline.status(what);
    posted_.wait_for(lock, std::chrono::milliseconds(20));
  }
  return texts_.at(key);
}

}  // namespace theseus
