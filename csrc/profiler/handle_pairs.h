// NCCL keeps one handle for an event, and two profilers make one each. This keeps both under a number.
#pragma once

#include <array>
#include <bit>
#include <cstdint>
#include <mutex>
#include <optional>

namespace theseus::profiler {

struct HandlePair {
  void* own = nullptr;
  void* site = nullptr;
};

// A ring, because NCCL never says when it is done with a handle: a call that has stopped is still the parent of later
// events. A pair stays while its event runs, and then until the ring comes round.
class HandlePairs {
 public:
  static constexpr uint32_t kPlaces = 1 << 16;

  // The upper half of this ring's numbers. No address may begin with it.
  explicit HandlePairs(uint32_t tag) : tag_(tag) {}

  // Null if all places have running events.
  void* add(HandlePair pair) {
    const std::lock_guard lock(mutex_);
    if (running_ == kPlaces) return nullptr;
    while (places_[++serial_ % kPlaces].runs) {
    }
    ++running_;
    places_[serial_ % kPlaces] = {pair, serial_, true};
    return std::bit_cast<void*>(Number{serial_, tag_});
  }

  // Nothing for a handle that is no number of this ring; two nulls for a pair that is gone.
  std::optional<HandlePair> find(void* handle, bool stops) {
    const auto number = std::bit_cast<Number>(handle);
    if (number.tag != tag_) return std::nullopt;
    const std::lock_guard lock(mutex_);
    Place& place = places_[number.serial % kPlaces];
    if (place.serial != number.serial) return HandlePair{};
    if (stops && place.runs) {
      place.runs = false;
      --running_;
    }
    return place.pair;
  }

 private:
  struct Number {
    uint32_t serial;
    uint32_t tag;
  };
  struct Place {
    HandlePair pair;
    uint32_t serial = 0;
    bool runs = false;
  };

  const uint32_t tag_;
  std::mutex mutex_;
  uint32_t serial_ = 0;
  uint32_t running_ = 0;
  std::array<Place, kPlaces> places_{};
};

}  // namespace theseus::profiler
