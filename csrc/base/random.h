// Unpredictable bytes from the kernel.
#pragma once

#include <cstddef>
#include <cstdint>

namespace theseus {

// Fills `bytes` bytes at `data`. Secrets are made of them, so there is no guessable fallback: where neither getrandom
// nor /dev/urandom works, the process ends with a message.
void fill_random(void* data, size_t bytes);
uint64_t random_u64();

}  // namespace theseus
