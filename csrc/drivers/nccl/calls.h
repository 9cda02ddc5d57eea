// The calls of the real NCCL that move data, and what its results mean.
#pragma once

#include <cstddef>
#include <memory>

#include "base/types.h"
#include "drivers/nccl/library.h"

namespace theseus::nccl {

// The arguments of one call; null or 0 for parameters that its function does not have.
struct Call {
  Collective collective = Collective::AllReduce;
  bool sends = false;  // of SendRecv: ncclSend
  const void* send = nullptr;
  void* recv = nullptr;
  size_t count = 0;
  DataType type = DataType::Int8;
  int op = 0;    // an ncclRedOp_t of the real NCCL
  int root = 0;  // the peer, of SendRecv
  void* stream = nullptr;
  std::shared_ptr<const void> options = nullptr;  // an ncclCollConfig_t, which a version before 2.31 does not get
};

// Whether this version has a function for the collective.
bool has_function(const Library& library, Collective collective);
// Whether this version records the launchCompletionEvent of a call's options.
inline bool records_launches(const Library& library) { return library.version() >= 23200; }
// `comm` is a communicator of the real NCCL. A non-blocking one may give InProgress.
Status run(const Library& library, void* comm, const Call& call);

// Converts an ncclResult_t of `function` to a Status with NCCL's own words.
Status status_of(const Library& library, const char* function, int result);
// The error for a function that this version does not have.
Status lacks(const Library& library, const char* function);

// Calls a function by name, for calls that are too rare to keep its address.
template <class... Arguments>
Status call(const Library& library, const char* name, Arguments... arguments) {
  const auto function = reinterpret_cast<int (*)(Arguments...)>(library.function(name));
  return function == nullptr ? lacks(library, name) : status_of(library, name, function(arguments...));
}

}  // namespace theseus::nccl
