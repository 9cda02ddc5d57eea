// What `theseus check` needs: the GPUs with their verdicts, and the format of a verdict.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include "base/env.h"
#include "bindings/errors.h"
#include "bindings/module.h"
#include "bootstrap/interfaces.h"
#include "drivers/cuda/real/program_gpus.h"
#include "engines/nccl/library_choice.h"
#include "engines/nccl/verdict.h"

namespace py = pybind11;

namespace theseus::bindings {
namespace {

py::dict fields_of_verdict(const CheckVerdict& verdict) {
  return py::dict(py::arg("driver") = verdict.driver, py::arg("build") = verdict.build, py::arg("gpus") = verdict.gpus,
                  py::arg("passed") = verdict.passed, py::arg("reason") = verdict.reason);
}

// None without a real GPU. Initialises CUDA.
py::object checked_gpus() {
  cuda::Driver* const driver = take(cuda::driver());
  if (driver == nullptr || driver->emulated()) return py::none();
  py::list gpus;
  std::vector<Peer> peers;
  for (int ordinal = 0; ordinal < driver->device_count(); ++ordinal) {
    const cuda::DeviceInfo info = take(driver->device_info(ordinal));
    const std::optional<CheckVerdict> verdict = read_verdict(info);
    gpus.append(
        py::dict(py::arg("name") = info.name, py::arg("uuid") = uuid_of(info), py::arg("path") = verdict_path(info),
                 py::arg("verdict") = verdict.has_value() ? py::object(fields_of_verdict(*verdict)) : py::none()));
    Peer& peer = peers.emplace_back();
    peer.host_name = host_name();
    peer.device_uuid = uuid_of(info);
    peer.wanted.deterministic = settings::deterministic();
    peer.offer = gpu_offer(info, {}, /*needed=*/true, /*reads_verdict=*/true);
  }
  const GpuOffer& offer = peers.front().offer;
  return py::dict(py::arg("driver") = cuda::ProgramsGpus::get().driver_version(), py::arg("build") = build_id(),
                  py::arg("folder") = verdict_folder(), py::arg("gpus") = gpus,
                  py::arg("choice") = describe(choose_library(peers, setting_that_needs_kernels(peers)),
                                               offer.nccl_version, offer.tunes));
}

}  // namespace

void bind_gpu_check(py::module_& module) {
  module.def("checked_gpus", &checked_gpus);
  module.def(
      "format_verdict",
      [](std::string driver, std::string build, std::vector<std::string> gpus, bool passed, std::string reason) {
        return format_verdict({std::move(driver), std::move(build), std::move(gpus), passed, std::move(reason)});
      },
      py::arg("driver"), py::arg("build"), py::arg("gpus"), py::arg("passed"), py::arg("reason"));
  module.def("parse_verdict",
             [](const py::bytes& text) { return fields_of_verdict(take(parse_verdict(std::string(text)))); });
}

}  // namespace theseus::bindings
