// The functions that nccl_api.def marks `forward`: the device API and one-sided transfers, which only the real NCCL
// has. On a GPU they go to its communicator (fallback.h); on host memory they are refused.
//
// All ranks call ncclCommWindowRegister and ncclDevCommCreate. The others concern only some ranks, and come after one
// of these.
#pragma once

#include <functional>

#include "nccl_api/fallback/argument_copies.h"
#include "nccl_api/fallback/real_nccl.h"
#include "nccl_api/include/nccl.h"
#include "nccl_api/include/nccl_device.h"
#include "runtime/communicator.h"

namespace theseus::nccl_api {

// The real NCCL, if it is installed and this process works on real GPUs; else null. Needs no communicator.
const RealNccl* real_nccl_of_gpus();

// The handles among a call's arguments.
struct Named {
  ncclComm_t comm = nullptr;
  bool has_comm = false;
  ncclWindow_t window = nullptr;
  bool has_window = false;
  bool has_stream = false;

  void see(ncclComm_t argument) { comm = argument, has_comm = true; }
  void see(ncclWindow_t argument) { window = argument, has_window = true; }
  void see(cudaStream_t) { has_stream = true; }
  template <class Other>
  void see(const Other&) {}
};

// Checks the call's handles, and runs it, with the real NCCL's communicator if it takes a communicator.
ncclResult_t forward_call(const char* function, const Named& named,
                          std::function<Status(const RealNccl&, ncclComm_t real_comm)> run);
// The error for a function that this version of the real NCCL does not have.
Status lacks(const RealNccl& nccl, const char* function);

// Replaces a communicator by the real NCCL's, and passes other arguments unchanged.
inline ncclComm_t as_real(ncclComm_t, ncclComm_t real_comm) { return real_comm; }
template <class Other>
Other as_real(Other argument, ncclComm_t) {
  return argument;
}

template <auto Function>
struct Forward {
  const char* name;

  template <class... Arguments>
  ncclResult_t operator()(Arguments... arguments) const noexcept {
    Named named;
    (named.see(arguments), ...);
    const std::shared_ptr<void> copies = copy_arguments(arguments...);
    return forward_call(name, named, [name = name, copies, arguments...](const RealNccl& nccl, ncclComm_t real_comm) {
      const auto function = nccl.*Function;
      if (function == nullptr) return lacks(nccl, name);
      return real_status(nccl, name, function(as_real(arguments, real_comm)...));
    });
  }
};

}  // namespace theseus::nccl_api
