#include "nccl_api/fallback/forward.h"

#include <string>
#include <string_view>

#include "drivers/nccl/calls.h"
#include "engines/device_driver.h"
#include "nccl_api/api.h"
#include "nccl_api/errors.h"
#include "nccl_api/fallback/fallback.h"
#include "nccl_api/fallback/real_handles.h"
#include "nccl_api/groups.h"
#include "nccl_api/handles.h"

namespace theseus::nccl_api {
namespace {

bool works_on_gpus() {
  const Result<cuda::Driver*> driver = device_driver();
  return driver.ok() && *driver != nullptr && !(*driver)->emulated();
}

Status unknown_window(const char* function) {
  return Status::argument(std::string(function) +
                          ": the window was not made by the real NCCL, for this communicator: on GPUs "
                          "ncclCommWindowRegister makes such windows, where all ranks have the real NCCL");
}

// A function that takes no communicator goes straight to the real NCCL.
ncclResult_t call_plainly(const char* function, const std::function<Status(const RealNccl&, ncclComm_t)>& run) {
  if (!real_nccl().ok()) {
    return fail(Status::usage(std::string(function) + " needs the real NCCL: " + real_nccl().status().message()));
  }
  return report(run(*real_nccl(), nullptr));
}

}  // namespace

const RealNccl* real_nccl_of_gpus() { return works_on_gpus() && real_nccl().ok() ? &*real_nccl() : nullptr; }

Status lacks(const RealNccl& nccl, const char* function) { return nccl::lacks(*nccl.library, function); }

ncclResult_t forward_call(const char* function, const Named& named,
                          std::function<Status(const RealNccl&, ncclComm_t)> run) {
  RealHandles& handles = RealHandles::all();
  if (!named.has_comm) {
    if (!works_on_gpus()) return unsupported(function);
    if (named.has_window && handles.owner(named.window) == nullptr) return fail(unknown_window(function));
    return call_plainly(function, run);
  }
  Communicator* communicator = usable(named.comm);
  if (communicator == nullptr) return note_group_error(refuse_handle(function, named.comm));
  if (!communicator->on_gpu()) return note_group_error(unsupported(function));
  if (named.has_window && handles.owner(named.window) != communicator) {
    return note_group_error(fail(unknown_window(function)));
  }
  FallbackCall call{
      .function = function, .all_ranks_call = false, .on_stream = named.has_stream, .run = std::move(run)};
  if (std::string_view(function) == "ncclDevCommCreate") {
    call.all_ranks_call = true;
    call.after = [communicator] { RealHandles::all().add_device_communicator(communicator); };
  } else if (std::string_view(function) == "ncclDevCommDestroy" && !handles.take_device_communicator(communicator)) {
    return note_group_error(invalid_argument(function, "devComm was not made for this communicator, or is gone"));
  }
  return submit_fallback(communicator, std::move(call));
}

}  // namespace theseus::nccl_api
