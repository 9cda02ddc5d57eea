// The size of a page of memory: 4 KiB on x86-64, but up to 64 KiB on aarch64, as on Grace.
#pragma once

#include <unistd.h>

#include <cstddef>

namespace theseus {

inline size_t page_bytes() { return static_cast<size_t>(getpagesize()); }

}  // namespace theseus
