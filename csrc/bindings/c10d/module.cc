// The Python module of the c10d::Backend. CMake does not build it: its sources are installed with the package, and
// theseus_py/torch/extension.py compiles them against the installed torch and that torch's pybind11.
#include <pybind11/chrono.h>
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include "bindings/c10d/backend.h"

// As torch declares it; its own header for that would double the time to compile.
PYBIND11_DECLARE_HOLDER_TYPE(T, c10::intrusive_ptr<T>, true)

namespace py = pybind11;

namespace theseus::c10d_adapter {
namespace {

c10::intrusive_ptr<c10d::Backend> join(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
                                       const c10d::Backend::Options& options, const std::vector<uint64_t>& global_ranks,
                                       const std::string& label) {
  const py::gil_scoped_acquire gil;
  const py::object create = py::module_::import("theseus_py.torch.factory").attr("create");
  return create(store, rank, size, seconds_of(options.timeout), group_name_in(options), global_ranks, label)
      .cast<c10::intrusive_ptr<c10d::Backend>>();
}

py::object python_exception_of(const Work& work) {
  if (work.exception() == nullptr) return py::none();
  try {
    std::rethrow_exception(work.exception());
  } catch (const c10::Error& error) {
    return py::module_::import("torch.distributed").attr("DistBackendError")(error.what_without_backtrace());
  }
}

std::shared_ptr<pg::Group> group_in(const py::capsule& capsule) {
  const auto* group = static_cast<std::shared_ptr<pg::Group>*>(PyCapsule_GetPointer(capsule.ptr(), pg::kGroupCapsule));
  if (group == nullptr) throw py::error_already_set();
  return *group;
}

c10::intrusive_ptr<Backend> wrap(const py::capsule& capsule, std::string label, std::vector<uint64_t> global_ranks,
                                 std::string handle) {
  return c10::make_intrusive<Backend>(group_in(capsule), std::move(label), std::move(global_ranks), &join,
                                      std::move(handle));
}

// For isinstance(), by which torch and frameworks choose their code. C++ casts see the true type. A Python subclass
// would not do, because torch keeps only the C++ object of a group's backend.
void report_class_by_label(const py::type& backend_class) {
  const py::cpp_function class_of([](const py::object& self) -> py::object {
    const bool is_made =
        reinterpret_cast<py::detail::instance*>(self.ptr())->get_value_and_holder().holder_constructed();
    if (!is_made || self.cast<const Backend&>().label() != "gloo") return py::type::of(self);
    return py::getattr(py::module_::import("torch.distributed"), "ProcessGroupGloo", py::type::of(self));
  });
  // Assigning to the attribute would change the metaclass.
  auto* type = reinterpret_cast<PyTypeObject*>(backend_class.ptr());
  py::handle(type->tp_dict)["__class__"] = py::module_::import("builtins").attr("property")(class_of);
  PyType_Modified(type);
}

}  // namespace

#ifdef C10D_BACKEND_HAS_RECONFIGURE
std::shared_ptr<pg::Group> Backend::rejoin(const c10d::ReconfigureOptions& options,
                                           const std::function<bool()>& aborted) {
  const std::string own = get_reconfigure_handle();
  const py::gil_scoped_acquire gil;
  const py::cpp_function leave([this] { group()->abort(); }, py::call_guard<py::gil_scoped_release>());
  const py::object next =
      py::module_::import("theseus_py.torch.reconfigure")
          .attr("rejoin")(own, options.uuid, options.handles, options.timeout, py::arg("name") = group_name_of(*this),
                          py::arg("label") = label_, py::arg("timeout") = group()->timeout(), py::arg("leave") = leave,
                          py::arg("aborted") = py::cpp_function(aborted));
  return group_in(next.attr("capsule")());
}
#endif

}  // namespace theseus::c10d_adapter

PYBIND11_MODULE(theseus_c10d, module) {
  using namespace theseus::c10d_adapter;
  module.attr("torch_records_flights") = kTorchHasRecorder;
  module.attr("records_flights") = GroupRecorder::available();
  // torch's own bindings of these do not wait, call a running call a success, and cannot return an exception.
  py::class_<Work, c10d::Work, c10::intrusive_ptr<Work>>(module, "WorkTheseus")
      .def(
          "synchronize", [](Work& work) { work.wait(kNoTimeout); }, py::call_guard<py::gil_scoped_release>())
      .def("is_success", [](Work& work) { return work.isCompleted() && work.isSuccess(); })
      .def("exception", &python_exception_of);
  using Options = c10d::Backend::Options;
  if (py::detail::get_type_info(typeid(Options)) == nullptr) {  // early releases have no Python class for them
    py::class_<Options, c10::intrusive_ptr<Options>>(module, "Options")
        .def_readonly("backend", &Options::backend)
        .def_readwrite("_timeout", &Options::timeout);
  }
  py::class_<Backend, c10d::Backend, c10::intrusive_ptr<Backend>>(module, "BackendTheseus")
      .def(py::init(&wrap), py::arg("group"), py::arg("label"), py::arg("global_ranks"), py::arg("handle") = "")
      .def_property_readonly("label", &Backend::label)
      .def_property_readonly("options", &Backend::getBackendOptions)
      // gloo has these in releases where a backend need not.
      .def("shutdown", &Backend::shutdown, py::call_guard<py::gil_scoped_release>())
      .def("abort", &Backend::abort, py::call_guard<py::gil_scoped_release>())
      .def("_set_sequence_number_for_group", &Backend::setSequenceNumberForGroup)
      .def("bind_coflow",
           [](const Backend& backend, const std::optional<std::string>& type) {
             raise(backend.group()->bind_coflow(type.value_or("none")));
           })
      // torch's own binding of this name works for its built-in backends alone.
      .def("_set_default_timeout", [](Backend& backend, const py::object& timeout) {
        backend.group()->set_timeout(timeout.attr("total_seconds")().cast<double>());
      });
  report_class_by_label(py::type::of<Backend>());
}
