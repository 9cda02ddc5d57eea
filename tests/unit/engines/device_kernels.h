// The interpreting kernel and the division, compiled into this program. A kernel here is a function that takes a thread
// and the parameters (emu::Entry).
#pragma once

#include "kernels/divide.cuh"
#include "kernels/interpret.cuh"

namespace theseus::testing {

inline void interpret_group(const emu::Thread* thread, const void* group) {
  emu::enter(thread);
  THESEUS_SHARED(device::Frame, frame);
  device::interpret(*static_cast<const device::RequestGroup*>(group), frame);
}

// Takes one request.
inline void interpret_one(const emu::Thread* thread, const void* request) {
  const device::RequestGroup group{1, {*static_cast<const device::Request*>(request)}};
  interpret_group(thread, &group);
}

inline void divide_entry(const emu::Thread* thread, const void* division) {
  emu::enter(thread);
  device::divide(*static_cast<const device::Division*>(division));
}

}  // namespace theseus::testing
