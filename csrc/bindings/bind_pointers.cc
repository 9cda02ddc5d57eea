// The calls of _core.Communicator that take raw addresses and check nothing in Python, for tests and GPU benchmarks.
#include <pybind11/pybind11.h>

#include "bindings/handle.h"
#include "bindings/module.h"

namespace py = pybind11;

namespace theseus::bindings {
namespace {

void run_plan(Handle& handle, int plan, int collective, uintptr_t send, uintptr_t recv, size_t count, int type, int op,
              int root, uintptr_t stream) {
  const CollectiveCall call{.collective = static_cast<Collective>(collective),
                            .send = reinterpret_cast<const void*>(send),
                            .recv = reinterpret_cast<void*>(recv),
                            .count = count,
                            .type = static_cast<DataType>(type),
                            .op = op,
                            .root = root,
                            .plan = plan,
                            .stream = reinterpret_cast<void*>(stream)};
  Communicator* communicator = handle.get();
  handle.check_call(handle.wait_in([&] { return communicator->submit(call); }));
}

}  // namespace

void bind_pointers(py::module_& module) {
  py::reinterpret_borrow<py::class_<Handle>>(module.attr("Communicator"))
      .def("run_plan", &run_plan)
      .def("run", [](Handle& handle, int collective, uintptr_t send, uintptr_t recv, size_t count, int type, int op,
                     int root) { run_plan(handle, 0, collective, send, recv, count, type, op, root, 0); });
}

}  // namespace theseus::bindings
