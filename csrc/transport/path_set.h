// A set of a connection's paths, which are numbered from 0.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>

namespace theseus {

using PathSet = uint32_t;  // a bit for each

constexpr PathSet only_path(size_t path) { return PathSet{1} << path; }
constexpr PathSet first_paths(size_t count) { return only_path(count) - 1; }
constexpr bool has_path(PathSet paths, size_t path) { return (paths >> path & 1) != 0; }
constexpr size_t lowest_path(PathSet paths) { return static_cast<size_t>(std::countr_zero(paths)); }

template <class Each>
void for_paths(PathSet paths, const Each& each) {
  for (; paths != 0; paths &= paths - 1) each(lowest_path(paths));
}

}  // namespace theseus
