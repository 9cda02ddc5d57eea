// From Status to ncclResult_t, and the calling thread's message for ncclGetLastError.
#pragma once

#include <string>

#include "base/result.h"
#include "nccl_api/include/nccl.h"

namespace theseus::nccl_api {

// Keeps `message` for ncclGetLastError on this thread.
void set_last_error(const std::string& message);
// Valid until this thread's next failing call; "" when nothing has failed.
const char* last_error();

// Stores the message and returns the code. InProgress is not a failure, and keeps the last message.
ncclResult_t fail(const Status& status);

// A refused argument: "ncclAllReduce: comm is NULL".
ncclResult_t invalid_argument(const char* function, const std::string& why);
ncclResult_t invalid_usage(const char* function, const std::string& why);

// Success costs one comparison, since every collective passes here.
inline ncclResult_t report(const Status& status) {
  if (status.ok()) [[likely]] {
    return ncclSuccess;
  }
  return fail(status);
}

}  // namespace theseus::nccl_api
