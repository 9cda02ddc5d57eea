// The interface through which an engine builds the parts that the resource tree keeps (Theseus, "Switching cheaply").
//
//   L0 Global     one per communicator: the arena that all schedules work in, queues
//   L1 Schedule   a family of schedules that replace each other: synchronisation
//   L2 Buffer     handles and connections
//   L3 Range      offsets of instructions
//
// A part is built for one schedule, its tag. It shares ownership of whatever it needs from the parts above it, because
// those may be migrated to another schedule, and back, while it stays.
#pragma once

#include <array>
#include <compare>
#include <cstddef>
#include <cstdint>
#include <memory>

#include "base/result.h"

namespace theseus {

enum class Layer : uint8_t { Global, Schedule, Buffer, Range };
inline constexpr size_t kLayers = 4;
const char* name_of(Layer layer);

// Identifies the user's memory, as far as connections depend on it. A buffer that was freed and allocated again keeps
// its id and gets a new generation.
struct BufferKey {
  uint64_t id = 0;
  uint64_t generation = 0;
};

// What offsets depend on: a range of the buffer, and a form that only the engine interprets.
struct RangeKey {
  uint64_t offset = 0;
  uint64_t length = 0;
  uint64_t form = 0;
  auto operator<=>(const RangeKey&) const = default;
};

struct ResourceRequest {
  uint64_t family = 0;    // the schedule at the root of the chain of replacements (and its root rank, where it has one)
  uint64_t schedule = 0;  // the one selected: the tag
  BufferKey buffer;
  RangeKey range;
};

// What one vertex of the tree holds.
class Part {
 public:
  virtual ~Part() = default;
  virtual size_t bytes() const = 0;  // includes what it shares, so sums may overestimate
};

// By layer; null from the layer that is being built on.
using Parts = std::array<std::shared_ptr<Part>, kLayers>;

// The part of a layer, as the type that its builder made.
template <class T>
const T& part_at(const Parts& parts, Layer layer) {
  return static_cast<const T&>(*parts[static_cast<size_t>(layer)]);
}

// The parts of a complete path, without ownership.
using PartPointers = std::array<Part*, kLayers>;
template <class T>
T& part_at(const PartPointers& parts, Layer layer) {
  return static_cast<T&>(*parts[static_cast<size_t>(layer)]);
}

// How much of a part was built, and how much was reused.
struct Delta {
  uint64_t made = 0;    // thread blocks
  uint64_t shared = 0;  // thread blocks
  uint64_t opened = 0;  // connections
  uint64_t kept = 0;    // connections
  void add(const Delta& other) {
    made += other.made;
    shared += other.shared;
    opened += other.opened;
    kept += other.kept;
  }
};

class Builder {
 public:
  virtual ~Builder() = default;

  // `above` is up to date for the request. Adds to `delta`.
  virtual Result<std::shared_ptr<Part>> build(Layer layer, const ResourceRequest& request, const Parts& above,
                                              Delta& delta) = 0;
  // The same, where `old` was built for another schedule of the family. If it is `in_use`, it must stay unchanged;
  // otherwise it may be changed and returned, or taken apart. After a failure it is unchanged.
  virtual Result<std::shared_ptr<Part>> migrate(Layer layer, const ResourceRequest& request, const Parts& above,
                                                const std::shared_ptr<Part>& old, bool in_use, Delta& delta) = 0;

  // Bytes of the arena that a request with these parts works in. `parts` is complete.
  virtual size_t arena_need(const Parts& parts) const = 0;
  virtual size_t arena_size(const Part& global) const = 0;
  // Returns the global part with an arena of `bytes`, whose contents may be lost. If `in_use`, the part must be a new
  // one.
  virtual Result<std::shared_ptr<Part>> resize_arena(const std::shared_ptr<Part>& global, bool in_use,
                                                     size_t bytes) = 0;
  // A walk has ended, so what was cached from one layer to the next can be dropped.
  virtual void walked() {}
};

}  // namespace theseus
