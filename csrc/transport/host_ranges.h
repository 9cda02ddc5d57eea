// The host memory of this process whose end the library hears of: what ncclMemAlloc returns and ncclCommRegister is
// given. Only such memory is registered with NICs. A registration of any other could outlive a free(), and the NIC
// would then access the old pages. Thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>

namespace theseus {

class HostRanges {
 public:
  struct Range {
    uint64_t id = 0;  // never reused; 0: there is none
    uint8_t* data = nullptr;
    size_t bytes = 0;
  };

  // A start may be added several times, and lasts until it has been removed as often.
  static void add(void* data, size_t bytes);
  static void remove(void* data);
  // A range that holds all of these bytes.
  static Range find(const void* data, size_t bytes);
  // Changes whenever a range ends. Cheap.
  static uint64_t removals();
};

}  // namespace theseus
