// _core.Driver: the calls of the CUDA driver interface (drivers/cuda/api.h) for devices, memory and streams. Python's
// device arrays are built on it.
//
// Addresses and handles are ints. The GIL is released while a call runs.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstring>
#include <string_view>

#include "bindings/gpu/device_use.h"
#include "bindings/gpu/driver_call.h"
#include "bindings/module.h"

namespace py = pybind11;

namespace theseus::bindings {
namespace {

using cuda::Driver;

py::dict info_of(Driver& driver, int device) {
  const cuda::DeviceInfo info = call([&] { return driver.device_info(device); });
  py::dict row;
  row["ordinal"] = info.ordinal;
  row["name"] = info.name;
  row["sm"] = info.sm;
  row["multiprocessors"] = info.multiprocessors;
  row["memory_bytes"] = info.memory_bytes;
  row["uuid"] = py::bytes(reinterpret_cast<const char*>(info.uuid.data()), info.uuid.size());
  row["pci"] = info.pci;
  row["max_threads"] = info.max_threads;
  row["max_shared_bytes"] = info.max_shared_bytes;
  row["cooperative"] = info.cooperative;
  return row;
}

const char* name_of(cuda::PointerKind kind) {
  switch (kind) {
    case cuda::PointerKind::Unregistered: return "unregistered";
    case cuda::PointerKind::Pinned: return "pinned";
    case cuda::PointerKind::Device: return "device";
    case cuda::PointerKind::Managed: return "managed";
  }
  return "unknown";
}

py::dict pointer_info(Driver& driver, Address pointer) {
  const cuda::PointerInfo info = call([&] { return driver.pointer_info(at(pointer)); });
  py::dict row;
  row["kind"] = name_of(info.kind);
  row["ordinal"] = info.ordinal;
  row["base"] = address_of(info.base);
  row["bytes"] = info.bytes;
  row["exportable"] = info.exportable;
  return row;
}

void bind_devices(py::class_<Driver, std::unique_ptr<Driver, py::nodelete>>& driver) {
  driver.def_property_readonly("emulated", &Driver::emulated)
      .def_property_readonly("device_count", &Driver::device_count)
      .def("device_info", &info_of)
      .def("current_device", [](Driver& d) { return call([&] { return d.current_device(); }); })
      .def("set_current_device", [](Driver& d, int device) { call([&] { return d.set_current_device(device); }); })
      .def("can_access_peer",
           [](Driver& d, int device, int peer) { return call([&] { return d.can_access_peer(device, peer); }); })
      .def("enable_peer", [](Driver& d, int device, int peer) { call([&] { return d.enable_peer(device, peer); }); });
}

void bind_memory_calls(py::class_<Driver, std::unique_ptr<Driver, py::nodelete>>& driver) {
  driver
      .def("allocate", [](Driver& d, int device,
                          size_t bytes) { return address_of(call([&] { return d.allocate(device, bytes); })); })
      .def("release",
           [](Driver& d, int device, Address memory) { call([&] { return d.release(device, at(memory)); }); })
      .def("allocate_pinned",
           [](Driver& d, size_t bytes) { return address_of(call([&] { return d.allocate_pinned(bytes); })); })
      .def("release_pinned", [](Driver& d, Address memory) { call([&] { return d.release_pinned(at(memory)); }); })
      .def("register_host",
           [](Driver& d, Address memory, size_t bytes) { call([&] { return d.register_host(at(memory), bytes); }); })
      .def("unregister_host", [](Driver& d, Address memory) { call([&] { return d.unregister_host(at(memory)); }); })
      .def("pointer_info", &pointer_info)
      .def("copy",
           [](Driver& d, int device, Address to, Address from, size_t bytes, Address stream) {
             call([&] { return d.copy(device, at(to), at(from), bytes, stream_at(stream)); });
           })
      .def("fill", [](Driver& d, int device, Address memory, uint8_t value, size_t bytes, Address stream) {
        call([&] { return d.fill(device, at(memory), value, bytes, stream_at(stream)); });
      });
}

void bind_streams(py::class_<Driver, std::unique_ptr<Driver, py::nodelete>>& driver) {
  driver
      .def("create_stream",
           [](Driver& d, int device, bool urgent) {
             const auto priority = urgent ? Driver::Priority::High : Driver::Priority::Low;
             return address_of(call([&] { return d.create_stream(device, priority); }));
           })
      .def("destroy_stream", [](Driver& d, int device,
                                Address stream) { call([&] { return d.destroy_stream(device, stream_at(stream)); }); })
      .def("synchronize_stream", [](Driver& d, int device,
                                    Address stream) { call([&] { return d.synchronize(device, stream_at(stream)); }); })
      .def("query_stream", [](Driver& d, int device, Address stream) {
        return call([&] { return d.query(device, stream_at(stream)); });
      });
}

}  // namespace

void bind_driver(py::module_& module) {
  // It lives as long as the process.
  py::class_<Driver, std::unique_ptr<Driver, py::nodelete>> driver(module, "Driver");
  bind_devices(driver);
  bind_memory_calls(driver);
  bind_streams(driver);
  // The driver that THESEUS_DEVICE selects; None on host memory.
  module.def("gpu_driver", &gpu_driver, py::return_value_policy::reference);
}

}  // namespace theseus::bindings
