// A checksum, also stored in plan files.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/wire.h"

namespace theseus {

// 64 well-mixed bits. Detects accidents, but is no defence against an adversary.
inline uint64_t hash_bytes(const char* data, size_t size) {
  const auto mix = [](uint64_t x) {
    x = (x ^ (x >> 32)) * 0xd6e8feb86659fd93ull;
    x = (x ^ (x >> 32)) * 0xd6e8feb86659fd93ull;
    return x ^ (x >> 32);
  };
  uint64_t hash = mix(size + 0x9e3779b97f4a7c15ull);
  WireReader in({data, size});
  while (in.left() >= 8) hash = mix(hash ^ in.number<uint64_t>()) + 0x9e3779b97f4a7c15ull;
  uint64_t tail = 1;
  while (in.left() > 0) tail = tail << 8 | in.number<uint8_t>();
  return mix(hash ^ tail);
}

}  // namespace theseus
