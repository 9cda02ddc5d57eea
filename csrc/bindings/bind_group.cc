// Groups of calls, and the buffers that queued calls keep alive.
#include <pybind11/pybind11.h>

#include <algorithm>

#include "bindings/handle.h"
#include "bindings/module.h"

namespace py = pybind11;

namespace theseus::bindings {

namespace {

struct HeldBuffer {
  Buffer buffer;
  const Communicator* ordered_by;
};

// A pointer, so that a thread that ends inside a group touches no Python object without the GIL.
std::vector<HeldBuffer>& held() {
  thread_local auto* buffers = new std::vector<HeldBuffer>;
  return *buffers;
}

bool races_with_held(const Buffer& buffer, const Communicator* ordered_by) {
  return !buffer.on_device() && std::ranges::any_of(held(), [&](const HeldBuffer& earlier) {
    const bool ordered = ordered_by != nullptr && ordered_by == earlier.ordered_by;
    return !ordered && (buffer.output() || earlier.buffer.output()) && buffer.overlaps(earlier.buffer);
  });
}

void end_group() {
  // Kept until the calls have ended, even by an exception.
  const std::vector<HeldBuffer> buffers = group_depth() == 1 ? std::exchange(held(), {}) : std::vector<HeldBuffer>();
  const Status status = BlockingCall::run({.any = true}, group_end);
  if (status.code() != Code::InProgress) check(status);
}

}  // namespace

void hold_for_group(Buffer&& first, Buffer&& second, const Communicator* ordered_by) {
  const bool races = races_with_held(first, ordered_by) || races_with_held(second, ordered_by);
  held().push_back({std::move(first), ordered_by});
  held().push_back({std::move(second), ordered_by});
  if (!races) return;
  check(group_error(Status::argument(
      "this call's memory overlaps that of an earlier call of the group, and one of the two writes it. They would run "
      "at the same time: pass a copy, or end the group between them")));
}

void bind_group(py::module_& module) {
  module.def("group_start", &group_start);
  module.def("group_end", &end_group);
  module.def("group_depth", &group_depth);
}

}  // namespace theseus::bindings
