// The errors of a process group as the exceptions that torch's users catch.
#pragma once

#include <c10/util/Exception.h>
#include <pybind11/pybind11.h>

#include "process_group/group.h"

namespace theseus::c10d_adapter {

// For the thread that made the call. gloo refuses a call with RuntimeError and NCCL's backend with ValueError; only a
// Python class can be both.
template <class... Parts>
[[noreturn]] void refuse(const Parts&... parts) {
  const pybind11::gil_scoped_acquire gil;
  const pybind11::object type = pybind11::module_::import("theseus_py.errors").attr("InvalidArgument");
  PyErr_SetString(type.ptr(), std::string(c10::str(parts...)).c_str());
  throw pybind11::error_already_set();
}

// For a Work and its future, which any thread may fill and drop.
inline std::exception_ptr exception_of(const pg::Error& error) {
  if (!error) return nullptr;
  const c10::SourceLocation here{__func__, __FILE__, __LINE__};
  return std::make_exception_ptr(c10::DistBackendError(here, error.message));
}

// For the thread that made the call or waited for it, where a signal handler's exception may be pending.
inline void raise(const pg::Error& error) {
  if (!error) return;
  if (error.kind == pg::Error::Kind::Argument) refuse(std::string(error.message));
  if (error.kind == pg::Error::Kind::Interrupted) {
    const pybind11::gil_scoped_acquire gil;
    if (PyErr_Occurred() != nullptr || PyErr_CheckSignals() != 0) throw pybind11::error_already_set();
  }
  std::rethrow_exception(exception_of(error));
}

}  // namespace theseus::c10d_adapter
