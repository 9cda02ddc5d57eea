// Version, error texts, and switches of the whole library.
#include <cstddef>
#include <string>

#include "base/env.h"
#include "base/log.h"
#include "nccl_api/api.h"
#include "nccl_api/errors.h"
#include "nccl_api/fallback/real_nccl.h"
#include "nccl_api/handles.h"

namespace theseus::nccl_api {

ncclResult_t ncclGetVersion(int* version) noexcept {
  if (version == nullptr) return invalid_argument("ncclGetVersion", "version is NULL");
  *version = NCCL_VERSION_CODE;
  return ncclSuccess;
}

// The texts are exactly NCCL's, because programs and log searches match them.
const char* ncclGetErrorString(ncclResult_t result) noexcept {
  switch (result) {
    case ncclSuccess: return "no error";
    case ncclUnhandledCudaError: return "unhandled cuda error (run with NCCL_DEBUG=INFO for details)";
    case ncclSystemError: return "unhandled system error (run with NCCL_DEBUG=INFO for details)";
    case ncclInternalError: return "internal error - please report this issue to the NCCL developers";
    case ncclInvalidArgument: return "invalid argument (run with NCCL_DEBUG=WARN for details)";
    case ncclInvalidUsage: return "invalid usage (run with NCCL_DEBUG=WARN for details)";
    case ncclRemoteError: return "remote process exited or there was a network error";
    case ncclInProgress: return "NCCL operation in progress";
    case ncclTimeout: return "timeout";
    default: return "unknown result code";
  }
}

const char* ncclGetLastError(ncclComm_t comm) noexcept {
  // A watchdog thread has no message of its own, so it gets the communicator's.
  if (*last_error() == '\0') {
    if (Communicator* communicator = find(comm); communicator != nullptr) {
      const Status error = communicator->async_error();
      if (!error.ok() && error.code() != Code::InProgress) set_last_error(error.message());
    }
  }
  return last_error();
}

// Reads the settings again, those of the log among them.
void ncclResetDebugInit() noexcept {
  reload_settings();
  if (nccl::Library::in_use() == nullptr) return;
  vacate_log_file();
  if (real_nccl()->ncclResetDebugInit != nullptr) real_nccl()->ncclResetDebugInit();
}
void ncclResetDebugInitInternal() noexcept { nccl_api::ncclResetDebugInit(); }

ncclResult_t ncclSetEncryption(const ncclEncryptionConfig_t* config) noexcept {
  constexpr const char* kFunction = "ncclSetEncryption";
  if (config == nullptr) return ncclSuccess;
  if (config->magic != NCCL_API_MAGIC || config->size < offsetof(ncclEncryptionConfig_t, psk)) {
    return invalid_argument(kFunction, "config was not initialised: start from NCCL_ENCRYPTION_CONFIG_INITIALIZER");
  }
  if (config->mode == NCCL_ENCRYPTION_MODE_NONE) return ncclSuccess;
  if (config->mode == NCCL_ENCRYPTION_MODE_PSK) {
    return invalid_usage(kFunction,
                         "Theseus does not encrypt its sockets: run the ranks inside an encrypted network, or keep the "
                         "job's data on NCCL's own sockets with `theseus run --watch`");
  }
  return invalid_argument(kFunction, "config.mode is " + std::to_string(config->mode) + ", must be 0 or 1");
}

}  // namespace theseus::nccl_api
