// hermod._core: keys, classes and marks of csrc/priority, and the tags of this process's requests.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <algorithm>
#include <cmath>
#include <optional>
#include <string>

#include "bindings/hermod/module.h"
#include "priority/ageing.h"
#include "priority/marks.h"
#include "ranks/priority/coflow.h"
#include "ranks/priority/named_types.h"
#include "transport/rail/flow_page.h"

namespace py = pybind11;

namespace theseus::hermod {
namespace {

void configure(int micro_batches, int layers, int stages, int classes, bool by_micro_batch) {
  const CoflowOrder order = by_micro_batch ? CoflowOrder::ByMicroBatch : CoflowOrder::ByType;
  const Status status = configure_coflows({micro_batches, layers, stages}, classes, order);
  if (!status.ok()) throw py::value_error("configure: " + status.message());
}

void bind_name(const std::string& name, const std::optional<std::string>& type) {
  const Result<CoflowType> parsed = type.has_value() ? parse_coflow_type(*type) : CoflowType::None;
  if (!parsed.ok()) throw py::value_error(parsed.status().message());
  bind_coflow_by_name(name, *parsed);
}

void show_gain(double ratio, double low, double high, uint16_t rounds) {
  const auto thousandths = [](double number) {
    return static_cast<uint16_t>(std::lround(std::clamp(number * 1000, 0.0, double{UINT16_MAX})));
  };
  describe_coflow_gain({thousandths(ratio), thousandths(low), thousandths(high), rounds});
}

void bind_classes(py::module_& module) {
  py::class_<CoflowClasses>(module, "Classes")
      .def(py::init([](int micro_batches, int layers, int stages, int most) {
             return CoflowClasses({micro_batches, layers, stages}, most);
           }),
           py::arg("micro_batches"), py::arg("layers"), py::arg("stages"), py::arg("most"))
      .def_property_readonly("count", &CoflowClasses::count)
      .def("of", &CoflowClasses::of, py::arg("key"))
      .def("shared_micro_batches", &CoflowClasses::shared_micro_batches, py::arg("limit"))
      .def("shared_layers", &CoflowClasses::shared_layers, py::arg("limit"));
  py::class_<Marks>(module, "Marks")
      .def(py::init<int, int>(), py::arg("levels"), py::arg("classes"))
      .def_property_readonly("coflow_classes", &Marks::coflow_classes)
      .def_property_readonly("job_bands", &Marks::job_bands)
      .def("egress_class", &Marks::egress_class, py::arg("level"), py::arg("coflow_class"))
      .def("dscp", &Marks::dscp, py::arg("egress_class"));
}

}  // namespace
}  // namespace theseus::hermod

PYBIND11_MODULE(_core, module) {
  using namespace theseus;
  module.doc() = "Native core of hermod; use hermod.coflow and its neighbours, not this module.";
  if (!hermod::add_coflow(module.ptr())) throw py::error_already_set();
  hermod::bind_classes(module);
  module.def("bind_name", &hermod::bind_name, py::arg("name"), py::arg("type"));
  module.def("step", &begin_iteration);
  module.def("has_tags", &coflows_in_use);
  module.def("suspend", &suspend_coflows, py::arg("suspended"));
  module.def("show_gain", &hermod::show_gain, py::arg("ratio"), py::arg("low"), py::arg("high"), py::arg("rounds"));
  module.def("configure", &hermod::configure, py::arg("micro_batches"), py::arg("layers"), py::arg("stages"),
             py::arg("classes"), py::arg("by_micro_batch"));
  module.def("by_type", [](uint64_t key) { return key_in(CoflowOrder::ByType, key); }, py::arg("key"));
  module.def("longest_hold_ns", &longest_hold_ns, py::arg("key"), py::arg("chunk_ns"));
}
