// A NIC's writes on their way through a processor to a GPU, in the worst order that relaxed ordering allows. The last
// word of each line of 128 bytes, which is LL128's flag, lands at once. The rest lands later, and the newest first.
#pragma once

#include <chrono>
#include <cstdint>
#include <cstring>
#include <vector>

namespace theseus::emulated {

class FarWrites {
 public:
  using Clock = std::chrono::steady_clock;

  void add(uint32_t key, char* to, const std::vector<char>& data) {
    if (writes_.empty()) since_ = Clock::now();
    writes_.push_back({key, to, data});
    store(writes_.back(), /*flags=*/true);
  }

  bool empty() const { return writes_.empty(); }
  // Of the oldest.
  Clock::duration age() const { return Clock::now() - since_; }

  void land() {
    for (; !writes_.empty(); writes_.pop_back()) store(writes_.back(), /*flags=*/false);
  }

  // The region is gone, and its memory may be.
  void drop(uint32_t key) {
    std::erase_if(writes_, [key](const Write& write) { return write.key == key; });
  }

 private:
  struct Write {
    uint32_t key;
    char* to;
    std::vector<char> data;
  };

  // Aligned words stay whole, which is all that LL needs.
  static void store(const Write& write, bool flags) {
    constexpr size_t kLine = 128, kWord = 8;
    for (size_t at = 0; at < write.data.size();) {
      const size_t place = reinterpret_cast<uintptr_t>(write.to + at) % kLine;
      const bool is_due = (place >= kLine - kWord) == flags;
      if (place % kWord == 0 && at + kWord <= write.data.size()) {
        if (is_due) std::memcpy(write.to + at, &write.data[at], kWord);
        at += kWord;
      } else {
        if (is_due) write.to[at] = write.data[at];
        ++at;
      }
    }
  }

  std::vector<Write> writes_;
  Clock::time_point since_;
};

}  // namespace theseus::emulated
