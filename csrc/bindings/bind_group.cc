// Groups of calls, and the buffers that queued calls keep alive.
#include <pybind11/pybind11.h>

#include "bindings/handle.h"
#include "bindings/module.h"

namespace py = pybind11;

namespace theseus::bindings {

namespace {

// A pointer, so that a thread that ends inside a group touches no Python object without the GIL.
std::vector<Buffer>& held() {
  thread_local auto* buffers = new std::vector<Buffer>;
  return *buffers;
}

void end_group() {
  // Kept until the calls have ended, even by an exception.
  const std::vector<Buffer> buffers = group_depth() == 1 ? std::exchange(held(), {}) : std::vector<Buffer>();
  const Status status = BlockingCall::run({.any = true}, group_end);
  if (status.code() != Code::InProgress) check(status);
}

}  // namespace

void hold_for_group(Buffer&& buffer) { held().push_back(std::move(buffer)); }

void bind_group(py::module_& module) {
  module.def("group_start", &group_start);
  module.def("group_end", &end_group);
  module.def("group_depth", &group_depth);
}

}  // namespace theseus::bindings
